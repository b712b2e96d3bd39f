// Draws the open chat. `LivePage` follows it, and keeps all that is typed until the store has it.

import { forgetChat, LivePage, signOut } from "./contextstore.js";
import { announceChange, drawChats, listChats, liveUrl, titleOf } from "./list.js";
import { drawMessage, drawPending, replaceViews, textOf } from "./messages.js";
import { find, request, user } from "./requests.js";

const NOTICES = { denied: "This chat cannot be opened." };
const input = find("textarea");

/** The open chat: its `id`, its `page`, `close`, and the `editedId` of a question or "". */
let chat;

/** Run what a button does, and say so if it fails. */
async function attempt(action) {
  const own = chat;
  find("#problem").textContent = "";
  try {
    await action();
  } catch (error) {
    if (own === chat) find("#problem").textContent = error.message;
  }
}

function edit(question) {
  chat.editedId = question?.id ?? "";
  const { drafts } = chat.page.state;
  if (question) chat.page.setDraft(drafts[question.id] || textOf(question), question.id);
  draw();
  input.focus();
}

const actions = {
  edit,
  resend: (id) => chat.page.resend(id),
  discard: (id) => chat.page.discard(id),
  again: (answer) => attempt(() => chat.page.regenerate(answer)),
  decide: (answer, id, approved) => attempt(() => chat.page.decide(answer, id, approved)),
  showVariant: (seq) => attempt(() => request("PUT", `/chats/${chat.id}/variant`, seq)),
};

/** The element of each message, until that changes. */
const views = new WeakMap();
const view = (draw) => (each) => views.get(each) ?? views.set(each, draw(each, actions)).get(each);

function draw() {
  const { messages, pending, drafts, previous, turn, access, isCurrent, isOffline } =
    chat.page.state;
  const wanted = [...messages.map(view(drawMessage)), ...pending.map(view(drawPending))];
  replaceViews(find("#messages"), wanted);
  find("#messages").className = isCurrent ? "current" : "";
  const draft = drafts[chat.editedId] ?? "";
  if (input.value !== draft) input.value = draft;
  find("h1").textContent = titleOf(chat.id) ?? "Chat";
  find("#bar").hidden = !messages.length;
  find("#older").hidden = !previous;
  find("#editing").hidden = !chat.editedId;
  find("#stop").hidden = turn?.state !== "running" && turn?.state !== "waiting";
  find("#status").textContent = isOffline ? "No connection. Trying again…" : NOTICES[access];
  drawWindow(chat.page.state.chat.window);
}

function drawWindow(size) {
  const { used_tokens: value = 0, token_budget: max = 1 } = size ?? {};
  const title = `The model sees ${value.toLocaleString("en")} of ${max.toLocaleString("en")} tokens`;
  Object.assign(find("meter"), { max, value, title });
}

function openChat() {
  chat?.close();
  // A new chat has its address at once, so that a reload finds what was typed in it.
  const newId = crypto.getRandomValues(new BigUint64Array(2)).join("-");
  if (!/^#[\w-]+$/.test(location.hash)) history.replaceState(null, "", `#${newId}`);
  const id = location.hash.slice(1);
  const page = new LivePage(liveUrl(id), { user, postUrl: `/chats/${id}` });
  let old = page.state;
  const unsubscribe = page.subscribe((state) => {
    const isRenamed = state.chat.title !== old.chat.title;
    const hasChanged = isRenamed || state.turn !== old.turn || state.isOffline !== old.isOffline;
    const isLost = state.access !== old.access && /signed-out|other-user/.test(state.access);
    old = state;
    draw();
    if (isLost) location.replace("/");
    else if (state.access === "deleted") location.hash = "";
    else if (hasChanged) listChats();
  });
  chat = { id, page, editedId: "" };
  const disconnect = page.connect();
  chat.close = () => (unsubscribe(), disconnect());
  find("#problem").textContent = "";
  find("#menu").ariaExpanded = false;
  drawChats();
  input.focus();
}

find("form").onsubmit = (event) => {
  event.preventDefault();
  if (!input.value.trim()) return;
  find("#problem").textContent = "";
  chat.page.send(input.value.trim(), chat.editedId);
  edit();
};
input.oninput = () => chat.page.setDraft(input.value, chat.editedId);
input.onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  find("form").requestSubmit();
};
find("#editing button").onclick = () => {
  chat.page.setDraft("", chat.editedId);
  edit();
};
find("#older").onclick = () => attempt(chat.page.loadOlder);
find("#stop").onclick = () => attempt(chat.page.stop);
find("#rename").onclick = () =>
  attempt(async () => {
    const title = prompt("The chat's name", find("h1").textContent)?.trim();
    if (!title) return;
    await request("PUT", `/chats/${chat.id}/title`, [...title].slice(0, 100).join(""));
    announceChange();
  });
find("#delete").onclick = () =>
  attempt(async () => {
    const { id } = chat;
    if (!confirm(`Delete “${find("h1").textContent}”? It is erased after 30 days.`)) return;
    await request("DELETE", `/chats/${id}`);
    await forgetChat(user, liveUrl(id));
    announceChange();
  });
find("#sign-out").onclick = () =>
  attempt(async () => {
    await request("DELETE", "/login");
    await signOut(user);
  });
find("#menu").onclick = ({ target }) => (target.ariaExpanded = target.ariaExpanded !== "true");
find("nav").onclick = find("header a").onclick = () => (find("#menu").ariaExpanded = "false");
find("#user").textContent = user;
addEventListener("listed", draw);
onhashchange = openChat;
openChat();
listChats();
