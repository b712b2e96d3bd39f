// The page is always the stored chat plus the questions that are not stored yet. It sends what the
// AI SDK's `useChat` would, and gets everything back as events (docs/api/pages.md).

import { drawMessage, element, textOf } from "./messages.js";

const RECONNECT_MS = 2_000;
const find = (selector) => document.querySelector(selector);
const input = find("textarea");
const newId = () => crypto.getRandomValues(new BigUint64Array(2)).join("-");

/** The open chat. */
let chat;

/** Returns nothing if the request has failed, and tells the user. */
async function request(method, path, body) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(path, { method, headers, body: JSON.stringify(body) }).catch(
    () => {},
  );
  if (response?.status === 401) location.reload();
  const reason = response?.status < 500 && !response.ok && (await response.text());
  if (method !== "GET")
    find("#problem").textContent = response?.ok ? "" : reason || "That did not work. Try again.";
  return response?.ok ? response : undefined;
}

async function listChats() {
  const chats = await (await request("GET", "/chats"))?.json();
  if (!chats) return;
  const link = ({ id, title }) =>
    element("a", { href: `#${id}`, ariaCurrent: id === chat.id }, title ?? "New chat");
  find("nav").replaceChildren(...chats.map(link));
  const own = chats.find(({ id }) => id === chat.id);
  find("#bar").hidden = !own;
  find("h1").textContent = own?.title ?? "";
}

/** Send the waiting questions in order. Each keeps its id, so a repeat is answered only once. */
async function sendAll(own = chat) {
  if (own.isSending) return;
  own.isSending = true;
  for (const body of own.unsent) {
    if (!(await request("POST", own.path, body))) break;
    own.unsent.delete(body);
    if (!body.messageId) own.sent.push({ ...body.message, isRefused: false }); // It is shown until its event comes.
  }
  own.isSending = false;
  for (const { message } of own.unsent) message.isRefused = true;
  if (own === chat) draw();
}

function edit(question) {
  chat.editedId = question?.id;
  input.value = question ? textOf(question) : "";
  find("#editing").hidden = !question;
  input.focus();
}

const actions = {
  edit,
  resend: () => sendAll(),
  discard(message) {
    chat.unsent = new Set([...chat.unsent].filter((each) => each.message !== message));
    sendAll();
  },
  showVariant: (seq) => request("PUT", `${chat.path}/variant`, seq),
  /** The store retries a failed answer from its last step, and otherwise writes another. */
  again(answer) {
    const earlier = chat.messages.slice(0, chat.messages.indexOf(answer));
    const message = earlier.findLast(({ role }) => role === "user");
    request("POST", chat.path, { message, trigger: "regenerate-message" });
  },
  decide(answer, call, approved) {
    const decided = {
      ...call,
      state: "approval-responded",
      approval: { ...call.approval, approved },
    };
    const parts = answer.parts.map((part) => (part === call ? decided : part));
    request("POST", chat.path, { message: { ...answer, parts } });
  },
};

/** The element of each message, until that changes. */
const views = new WeakMap();

function draw() {
  const isStored = ({ id }) => chat.messages.some((each) => each.id === id);
  chat.sent = chat.sent.filter((each) => !isStored(each));
  const unsent = [...chat.unsent].filter(
    ({ message, messageId }) => messageId || !isStored(message),
  );
  const waiting = [...chat.sent, ...unsent.map(({ message }) => message)];
  const view = (message) =>
    views.get(message) ?? views.set(message, drawMessage(message, actions)).get(message);
  const wanted = [...chat.messages.map(view), ...waiting.map((each) => drawMessage(each, actions))];
  // Elements that stay in place keep their selection and their focus.
  const list = find("#messages");
  for (const old of [...list.children]) if (!wanted.includes(old)) old.remove();
  wanted.forEach(
    (each, at) => list.children[at] === each || list.insertBefore(each, list.children[at]),
  );
  find("#older").hidden = !chat.previous;
}

function showTurn(turn) {
  find("#stop").hidden = turn?.state !== "running" && turn?.state !== "waiting";
  listChats();
}

/** Add earlier pages, until the message with this seq is shown. */
async function showOlder(seq) {
  const { messages, previous } = chat;
  if (!(previous > seq)) return;
  const page = await (await request("GET", `${chat.path}/live?before=${previous}`))?.json();
  if (!page || messages !== chat.messages) return;
  Object.assign(chat, { messages: [...page.messages, ...messages], previous: page.previous });
  chat.oldestSeq = chat.messages[0]?.metadata.stored.seq;
  draw();
  await showOlder(seq);
}

const stored = (id) => chat.messages.find((each) => each.id === id);

const handlers = {
  page({ messages, previous, turn }) {
    Object.assign(chat, { messages, previous });
    showTurn(turn);
    showOlder(chat.oldestSeq);
  },
  message({ message, keep }) {
    const old = stored(message.id);
    message.parts = [...(old?.parts.slice(0, keep) ?? []), ...message.parts];
    if (old) chat.messages[chat.messages.indexOf(old)] = message;
    else chat.messages.push(message);
  },
  text({ id, part, text }) {
    stored(id).parts[part].text += text;
    views.delete(stored(id));
  },
  turn: ({ turn }) => showTurn(turn),
  chat: listChats,
  deleted: () => (location.hash = ""),
};

function follow() {
  const source = (chat.source = new EventSource(`${chat.path}/live`));
  for (const [name, handle] of Object.entries(handlers)) {
    source.addEventListener(name, ({ data }) => {
      handle(JSON.parse(data));
      draw();
    });
  }
  // A browser reconnects by itself, but not after an error status, such as a proxy's in a deploy.
  source.onerror = async () => {
    if (source.readyState !== EventSource.CLOSED) return;
    const response = await fetch(`${chat.path}/live?before=`).catch(() => {});
    if (source !== chat.source) return;
    if (response?.status < 500 && !response.ok)
      find("#problem").textContent = "This chat cannot be opened.";
    else setTimeout(() => source === chat.source && follow(), RECONNECT_MS);
  };
}

function openChat() {
  chat?.source.close();
  const id = location.hash.slice(1) || newId();
  chat = { id, path: `/chats/${id}`, messages: [], sent: [], unsent: new Set() };
  find("#problem").textContent = "";
  find("#menu").ariaExpanded = false;
  edit();
  showTurn();
  draw();
  follow();
}

find("form").onsubmit = (event) => {
  event.preventDefault();
  const [text, messageId] = [input.value.trim(), chat.editedId];
  if (!text) return;
  const parts = [{ type: "text", text }];
  const message = { id: messageId ?? newId(), role: "user", parts, metadata: {} };
  chat.unsent.add({ message, messageId });
  if (!location.hash) history.pushState(null, "", `#${chat.id}`);
  edit();
  draw();
  sendAll();
};
input.onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  find("form").requestSubmit();
};
find("#older").onclick = () => showOlder(chat.previous - 1);
find("#rename").onclick = () => {
  const title = prompt("The chat's name", find("h1").textContent)?.trim();
  if (title) request("PUT", `${chat.path}/title`, title.slice(0, 100));
};
find("#delete").onclick = () =>
  confirm("Delete this chat for good?") && request("DELETE", chat.path);
find("#stop").onclick = () => request("DELETE", `${chat.path}/live`);
find("#editing button").onclick = () => edit();
find("#menu").onclick = ({ target }) => (target.ariaExpanded = target.ariaExpanded !== "true");
find("nav").onclick = find("header a").onclick = () => (find("#menu").ariaExpanded = "false");
find("#sign-out").onclick = () => request("DELETE", "/login").then(() => location.assign("/"));
ononline = () => sendAll();
onhashchange = openChat;
openChat();
find("#user").textContent = (await (await fetch("/login")).json()).name;
