// The list of the user's chats. The window gets the event `listed` when it was read.

import { typedChats } from "./contextstore.js";
import { element } from "./messages.js";
import { find, request, user } from "./requests.js";

export const liveUrl = (id) => `/chats/${id}/live`;

const otherTabs = new BroadcastChannel("chats");
let chats = [];
let pageCount = 1;
let newestRead;

export const titleOf = (id) => chats.find((chat) => chat.id === id)?.title;

/** Read all pages that are shown again. */
export async function listChats() {
  const own = (newestRead = {});
  const read = await readPages().catch(() => {});
  if (own !== newestRead) return;
  find("#list-problem").hidden = Boolean(read);
  if (!read) return;
  chats = read.chats;
  find("#more").hidden = !read.cursor;
  drawChats();
  dispatchEvent(new Event("listed"));
}

async function readPages() {
  const read = { chats: [], cursor: "" };
  for (let count = 0; count < pageCount && read.cursor !== null; count++) {
    const page = await request("GET", `/chats?cursor=${encodeURIComponent(read.cursor)}`);
    Object.assign(read, { chats: [...read.chats, ...page.chats], cursor: page.cursor });
  }
  return read;
}

export function drawChats() {
  // The store does not know a chat before its first question has arrived.
  const typed = [...typedChats(user)]
    .map(([url, text]) => ({ id: url.split("/")[2], title: `Draft: ${text}` }))
    .filter(({ id }) => !chats.some((chat) => chat.id === id));
  const link = ({ id, title }) =>
    element("a", { href: `#${id}`, ariaCurrent: `#${id}` === location.hash }, title ?? "Chat");
  find("nav").replaceChildren(...[...typed, ...chats].map(link));
}

/** Show a rename or a delete, in all tabs. */
export function announceChange() {
  otherTabs.postMessage("changed");
  listChats();
}

otherTabs.onmessage = onfocus = find("#list-problem button").onclick = listChats;
find("#more").onclick = () => {
  pageCount++;
  listChats();
};
