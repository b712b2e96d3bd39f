// `make generate` writes this file from clients/typescript. docs/clients/browser.md explains it.

// src/frameworks/call-states.ts
var REFUSED = "[history: error] ";
function callState(call, isWritten = false) {
  const outcome = call.toolMetadata?.outcome;
  if (call.state === "output-denied" || call.approval?.approved === false) return "denied";
  if (call.state === "approval-requested") return "asking";
  if (typeof call.output === "string" && call.output.startsWith(REFUSED)) return "failed";
  if (call.state === "output-available" && !call.preliminary) return "done";
  if (call.state !== "output-error") return isWritten ? "running" : "waiting";
  return outcome === "unknown" || outcome === "cancelled" ? outcome : "failed";
}

// src/chat-rows.ts
function isSelected(own, selection) {
  return Object.entries(selection).every(([name, wanted]) => {
    const value = Object.hasOwn(own, name) ? own[name] : false;
    if (wanted === null || wanted === false) return value === false;
    return Array.isArray(value) ? value.includes(wanted) : value === wanted;
  });
}
function compareRows(first, second) {
  const byId = Number(first.id > second.id) - Number(first.id < second.id);
  return Date.parse(second.time) - Date.parse(first.time) || byId;
}

// src/options.ts
function checkOptions(options, names) {
  if (typeof options !== "object") {
    throw new TypeError(`Give the options as an object, with any of: ${names.join(", ")}.`);
  }
  const unknown = Object.keys(options ?? {}).find((name) => !names.includes(name));
  if (unknown === void 0) return;
  const nearest = names.reduce(
    (best, name) => similarity(unknown, name) > similarity(unknown, best) ? name : best
  );
  throw new TypeError(
    `Unknown option "${unknown}". Did you mean "${nearest}"? The options are: ${names.join(", ")}.`
  );
}
function similarity(one, other) {
  const [first, second] = [letterPairs(one), letterPairs(other)];
  return 2 * first.filter((pair) => second.includes(pair)).length / (first.length + second.length);
}
function letterPairs(name) {
  const letters = ` ${name.toLowerCase().replaceAll("_", "")}`;
  return [...letters].map((_, at) => letters.slice(at, at + 2));
}

// src/frameworks/known-rows.ts
var KnownRows = class {
  byId = /* @__PURE__ */ new Map();
  /** For each running read, the ids of the rows that have arrived or gone since it began. */
  overtaken = /* @__PURE__ */ new Set();
  /** The rows from before a reset, which nothing has confirmed since. */
  doubted = /* @__PURE__ */ new Set();
  apply({ chats, gone = [] }) {
    for (const row of chats) {
      const isSame = JSON.stringify(row) === JSON.stringify(this.byId.get(row.id));
      if (!isSame) this.byId.set(row.id, row);
    }
    for (const id of gone) this.byId.delete(id);
    for (const id of [...chats.map((row) => row.id), ...gone]) {
      this.doubted.delete(id);
      for (const ids of this.overtaken) ids.add(id);
    }
  }
  /** Run a request, and apply those of its rows that nothing has overtaken. */
  async read(request, signal) {
    const ids = /* @__PURE__ */ new Set();
    this.overtaken.add(ids);
    const news = await request().finally(() => this.overtaken.delete(ids));
    signal.throwIfAborted();
    const chats = news.chats.filter(({ id }) => !ids.has(id));
    this.apply({ chats, gone: news.gone?.filter((id) => !ids.has(id)) });
    return news;
  }
  /** Keep the rows only until `dropDoubted`, so that a list does not flicker while it is read. */
  doubt() {
    this.doubted = new Set(this.byId.keys());
  }
  dropDoubted() {
    for (const id of this.doubted) this.byId.delete(id);
    this.doubted.clear();
  }
};

// src/frameworks/links.ts
function withQuery(url, query) {
  return `${url}${url.includes("?") ? "&" : "?"}${query}`;
}
function fileLinks(url) {
  return withQuery(url, "file=");
}

// src/frameworks/route.ts
var RouteError = class extends Error {
  /**
   * @param access - Set if the page may not use its chat.
   * @param isUncertain - Whether a write may have taken effect all the same, or still may.
   */
  constructor(message, access, isUncertain = false) {
    super(message);
    this.access = access;
    this.isUncertain = isUncertain;
  }
  access;
  isUncertain;
  name = "RouteError";
};
var Refused = class extends RouteError {
};
var NO_CONNECTION = "There is no connection.";
var REFUSALS = {
  deleted: "This chat was deleted.",
  denied: "This chat cannot be opened.",
  "signed-out": "You are signed out.",
  "other-user": "Another user has signed in."
};
var refusal = (access) => new RouteError(REFUSALS[access], access);
var Route = class {
  constructor(url, postUrl, fetch2) {
    this.url = url;
    this.postUrl = postUrl;
    this.fetch = fetch2;
  }
  url;
  postUrl;
  fetch;
  get(query, init) {
    const files = `files=${encodeURIComponent(fileLinks(this.url))}`;
    return this.request(withQuery(this.url, query + files), init);
  }
  async post(body, signal) {
    const headers = { "Content-Type": "application/json" };
    const response = await this.request(this.postUrl, { method: "POST", headers, body, signal });
    void response.body?.cancel();
  }
  async stop(signal) {
    await this.request(this.url, { method: "DELETE", signal });
  }
  /** Throws `RouteError` unless the request has succeeded. */
  async request(url, init) {
    const lost = (message) => new RouteError(message, void 0, Boolean(init.method));
    const response = await this.fetch(url, init).catch(() => {
      throw lost(NO_CONNECTION);
    });
    const { ok, status, redirected } = response;
    const type = response.headers.get("Content-Type") ?? "";
    if (status === 401 || redirected && type.startsWith("text/html")) throw refusal("signed-out");
    if (ok) return response;
    if (status === 403 || status === 404) throw refusal("denied");
    if (status === 413) throw new Refused("This message is too large.");
    if (status >= 500) throw lost("The chat is not available at the moment.");
    const reason = type.startsWith("text/plain") && await response.text().catch(() => "");
    throw new Refused(reason || `The request was refused with the status ${status}.`);
  }
};

// src/frameworks/signals.ts
function abortWith(signal, controller) {
  const abort = () => controller.abort(signal.reason);
  if (signal.aborted) return abort();
  signal.addEventListener("abort", abort);
  controller.signal.addEventListener("abort", () => signal.removeEventListener("abort", abort));
}

// src/frameworks/list-route.ts
var TIMEOUT_MS = 15e3;
var POLL_TIMEOUT_MS = 65e3;
var UNCONFIRMED = "There was no response. The list will show whether the change was saved.";
var ListRoute = class {
  /** @param user - If it is undefined, the first response sets it. */
  constructor(url, user, fetch2) {
    this.url = url;
    this.user = user;
    this.route = new Route(url, url, fetch2);
  }
  url;
  user;
  route;
  page(own, cursor, signal) {
    return this.get({ own: JSON.stringify(own), cursor }, signal, TIMEOUT_MS);
  }
  /** With `waits`, the response comes with the next change, or after almost a minute. */
  changes(since, waits, signal) {
    if (waits) return this.get({ since, wait: "" }, signal, POLL_TIMEOUT_MS);
    return this.get({ since }, signal, TIMEOUT_MS);
  }
  async write(write2) {
    if (this.user === void 0) throw new RouteError(NO_CONNECTION);
    const body = JSON.stringify({ user: this.user, ...write2 });
    await this.route.post(body, AbortSignal.timeout(TIMEOUT_MS)).catch((error) => {
      throw error.isUncertain ? new RouteError(UNCONFIRMED, void 0, true) : error;
    });
  }
  async get(query, closed, timeoutMs) {
    const url = withQuery(this.url, `${new URLSearchParams(query)}`);
    const request = new AbortController();
    abortWith(closed, request);
    abortWith(AbortSignal.timeout(timeoutMs), request);
    const body = await this.route.request(url, { signal: request.signal, cache: "no-store" }).then((response) => response.json().catch(() => void 0)).finally(() => request.abort());
    closed.throwIfAborted();
    if (typeof body?.user !== "string") throw new RouteError(NO_CONNECTION);
    this.user ??= body.user;
    if (body.user !== this.user) throw refusal("other-user");
    return body;
  }
};

// src/frameworks/read-marks.ts
var RETRY_MS = 3e3;
var ReadMarks = class {
  /** @param retry - Has to call `update`. */
  constructor(route, retry) {
    this.route = route;
    this.retry = retry;
  }
  route;
  retry;
  /** By the id of each open chat, the request that has marked it. */
  sent = /* @__PURE__ */ new Map();
  update(openIds, rows) {
    for (const id of this.sent.keys()) if (!openIds.includes(id)) this.sent.delete(id);
    for (const id of openIds) {
      const row = rows.get(id);
      const write2 = { id, incarnation: row?.incarnation, read_seq: row?.news_seq ?? null };
      const request = JSON.stringify(write2);
      if (row?.unread === false || this.sent.get(id) === request) continue;
      this.sent.set(id, request);
      this.route.write(write2).catch(({ isUncertain }) => {
        if (isUncertain) setTimeout(() => this.sent.delete(id) && this.retry(), RETRY_MS);
      });
    }
  }
};

// src/frameworks/removals.ts
var KEY = "contextstore:removed";
function onRemoval(listener) {
  const onStorage = ({ key, newValue }) => {
    if (key === KEY && newValue) listener(JSON.parse(newValue));
  };
  window.addEventListener("storage", onStorage);
  return () => window.removeEventListener("storage", onStorage);
}
function announceRemoval(removal) {
  const newValue = JSON.stringify(removal);
  try {
    window.localStorage.setItem(KEY, newValue);
    window.localStorage.removeItem(KEY);
  } catch {
  }
  window.dispatchEvent(new window.StorageEvent("storage", { key: KEY, newValue }));
}
function removedFrom(before, after) {
  const kept = new Set(after.filter(hasContent).map(({ id }) => id));
  const seqs = new Set(after.map(seqOf));
  const stays = (message) => kept.has(message.id) && (message.role !== "user" || seqs.has(seqOf(message)));
  return before.filter((message) => hasContent(message) && !stays(message));
}
function isAmong({ seqs }, message) {
  return !seqs || seqs.includes(seqOf(message)) && hasContent(message);
}
function seqOf({ metadata }) {
  return metadata?.stored?.seq;
}
function hasContent({ parts }) {
  return parts[0]?.type !== "data-erased";
}

// src/frameworks/tab-lock.ts
var HEARTBEAT_MS = 1e3;
var SILENCE_MS = 3500;
var RESPONSE_MS = 150;
function whileLocked(name, signal, job) {
  if (!navigator.locks) return elect(name, signal, job);
  navigator.locks.request(name, { signal }, () => job(signal)).catch(() => signal.aborted || elect(name, signal, job));
}
function elect(name, signal, job) {
  const tabs = new BroadcastChannel(`${name} lock`);
  const announce2 = (announcement) => tabs.postMessage(announcement);
  const holder = Math.random();
  let held;
  let timer;
  function holdAfter(delayMs) {
    clearTimeout(timer);
    timer = setTimeout(hold, delayMs);
  }
  function hold() {
    announce2({ holder });
    holdAfter(HEARTBEAT_MS);
    if (held) return;
    held = new AbortController();
    void job(held.signal);
  }
  tabs.onmessage = ({ data }) => {
    if (typeof data === "string") {
      if (held) hold();
      else if (data === "released") holdAfter(holder * RESPONSE_MS);
    } else if (held && holder < data.holder) {
      hold();
    } else {
      held?.abort();
      held = void 0;
      holdAfter(SILENCE_MS);
    }
  };
  signal.addEventListener("abort", () => {
    clearTimeout(timer);
    held?.abort();
    if (held) announce2("released");
    tabs.close();
  });
  announce2("wanted");
  holdAfter(RESPONSE_MS);
}

// src/frameworks/unsent-files.ts
var DATABASE = "contextstore";
var STORE = "questions";
async function keepFiles(key, kept) {
  return await transact("readwrite", (store) => store.put(kept, key)) !== void 0;
}
function keptFiles(key) {
  return transact("readonly", (store) => store.get(key));
}
function removeFiles(key) {
  return transact("readwrite", (store) => store.delete(key));
}
async function removeOrphans(hasItem) {
  const keys = await transact("readonly", (store) => store.getAllKeys()) ?? [];
  const orphans = keys.map(String).filter((key) => !hasItem(key));
  await Promise.all(orphans.map(removeFiles));
}
function transact(mode, ask) {
  const done = new Promise((resolve, reject) => {
    const opening = window.indexedDB.open(DATABASE);
    opening.onupgradeneeded = () => opening.result.createObjectStore(STORE);
    opening.onerror = reject;
    opening.onsuccess = () => {
      try {
        const transaction = opening.result.transaction(STORE, mode);
        const request = ask(transaction.objectStore(STORE));
        transaction.oncomplete = () => resolve(request.result);
        transaction.onabort = reject;
      } catch (error) {
        reject(error);
      } finally {
        opening.result.close();
      }
    };
  });
  return done.catch(() => void 0);
}

// src/frameworks/draft-files.ts
var DraftFiles = class {
  constructor(items, onChange) {
    this.items = items;
    this.onChange = onChange;
  }
  items;
  onChange;
  /** By the id of the edited question, or "" for a new one. */
  files = {};
  stamps = /* @__PURE__ */ new Map();
  /** Replace a draft's files. For an edit, an empty list means that all were removed. */
  set(id, files) {
    const key = this.items.keyOf(id);
    if (!files || !id && !files.length) {
      if (!this.files[id]) return;
      if (this.items.write(id, void 0)) void removeFiles(key);
      return this.put(id, void 0);
    }
    const stamp = Math.random();
    const parts = files.map((file) => file.status ? withoutContent(file, "lost") : file);
    const attached = { stamp, files: parts.map(listed), isWritten: false };
    this.put(id, parts, stamp);
    if (!this.items.write(id, attached)) return;
    void keepFiles(key, { at: stamp, parts }).then(() => {
      const isNewest = this.items.read(id)?.stamp === stamp;
      if (isNewest) this.items.write(id, { ...attached, isWritten: true });
    });
  }
  /** Take over a draft's item. With `isLeftOver`, the page that has written it may be gone. */
  async load(id, isLeftOver) {
    const attached = this.items.read(id);
    if (!attached) return this.put(id, void 0);
    const { stamp, files, isWritten } = attached;
    if (this.stamps.get(id) !== stamp) this.put(id, files, stamp);
    if (!this.files[id].some(({ status }) => status) || !(isWritten || isLeftOver)) return;
    const kept = await keptFiles(this.items.keyOf(id));
    if (this.stamps.get(id) !== stamp) return;
    const lost = files.map((file) => file.status ? withoutContent(file, "lost") : file);
    this.put(id, kept?.at === stamp ? kept.parts : lost, stamp);
  }
  put(id, files, stamp = NaN) {
    const { [id]: _, ...others } = this.files;
    this.files = files ? { ...others, [id]: files } : others;
    this.stamps.set(id, stamp);
    this.onChange();
  }
};
function listed(file) {
  return file.url.startsWith("data:") ? withoutContent(file, "loading") : file;
}
function withoutContent(file, status) {
  return { ...file, url: "", status };
}

// src/frameworks/unsent.ts
var PREFIX = "contextstore:";
var USER_KEY = `${PREFIX}user`;
var LATE_MS = 4e3;
var FILES_LOST = "Its files were too large to keep, so it would be sent without them.";
function unsentTexts(user) {
  return itemsOf(`${user}`).map(([key]) => textOf(itemAt(key))).filter(Boolean);
}
async function signOut(user) {
  const removals = itemsOf(`${user}`).map(([key]) => forget(key));
  announce(USER_KEY, "");
  await Promise.all(removals);
}
async function forgetChat(user, url) {
  const items = itemsOf(`${user}`).filter(([, name]) => name[1] === url);
  announceRemoval({ url });
  await Promise.all(items.map(([key]) => forget(key)));
}
function typedChats(user) {
  const chats = /* @__PURE__ */ new Map();
  for (const [key, [, url, kind]] of itemsOf(`${user}`)) {
    const item = itemAt(key);
    if (item?.chatExists) continue;
    if (kind !== "files" || !chats.has(url)) chats.set(url, textOf(item));
  }
  return chats;
}
var Typed = class {
  constructor(url, onChange) {
    this.url = url;
    this.onChange = onChange;
  }
  url;
  onChange;
  /** By the id of the edited question, or "" for a new one. */
  drafts = {};
  attached = new DraftFiles(
    {
      keyOf: (id) => this.keyOf("files", id),
      read: (id) => itemAt(this.keyOf("files", id))?.attached,
      write: (id, attached) => this.write("files", id, attached ? { attached } : null)
    },
    () => this.onChange()
  );
  pending = [];
  /** Whether the chat was known to exist. If it is then missing, it was deleted. */
  chatExists = false;
  user;
  /** The ids of the questions that have an item. */
  saved = /* @__PURE__ */ new Set();
  /** The page's stored messages, for a question whose files are loaded after them. */
  stored = [];
  /** Save what is only in memory, and load what this user has left. Nothing is sent. */
  open(user) {
    if (this.user === void 0) {
      this.user = user;
      void removeOrphans((key) => read(key) !== null);
      for (const [id, text] of Object.entries(this.drafts)) this.addToDraft(id, text);
      for (const [id, files] of Object.entries(this.attached.files)) this.attached.set(id, files);
      for (const each of this.pending) if (each.status !== "sent") this.save(each);
    }
    const known = this.pending.filter((each) => this.saved.has(each.message.id));
    for (const { message } of known) this.noteItem(this.keyOf("question", message.id), "unsent");
    for (const [key] of itemsOf(user)) this.noteItem(key, "unsent");
  }
  /** Take over an item that a tab has written or removed. A new question gets this `status`. */
  noteItem(key, status) {
    const [user, url, kind, id = ""] = nameOf(key) ?? [];
    if (user === void 0 || user !== this.user || url !== this.url) return;
    const item = itemAt(key);
    this.chatExists ||= Boolean(item?.chatExists);
    if (kind === "draft") {
      this.drafts = { ...this.drafts, [id]: item?.text ?? "" };
      this.onChange();
    } else if (kind === "files") {
      void this.attached.load(id, status === "unsent");
    } else if (!item?.question) {
      this.remove(id);
    } else if (item.files) {
      this.saved.add(id);
      const state = item.refusal ? { status: "unsent", error: item.refusal } : { status };
      if (!this.hasFiles(item.question)) void this.loadFiles(key, { ...item.question, ...state });
    } else if (this.find(id)?.at !== item.question.at) {
      this.saved.add(id);
      this.put({ ...item.question, status });
    }
    if (item?.refusal) this.markUnsent(id, item.refusal);
  }
  /** The store has the chat. The items say so too, so that a later page can notice a delete. */
  noteChat() {
    if (this.chatExists) return;
    this.chatExists = true;
    for (const [key, [, url]] of this.user === void 0 ? [] : itemsOf(this.user)) {
      const item = url === this.url && read(key);
      if (item) write(key, JSON.stringify({ ...JSON.parse(item), chatExists: true }));
    }
  }
  setDraft(id, text) {
    this.drafts = { ...this.drafts, [id]: text };
    this.write("draft", id, text ? { text } : null);
    this.onChange();
  }
  /** Remove a draft's text and files. */
  endDraft(id) {
    this.attached.set(id, void 0);
    this.setDraft(id, "");
  }
  hasDraft(id) {
    return Boolean(this.drafts[id] || this.attached.files[id]);
  }
  /** Turn an unsent question into a draft again, before what has been typed since. */
  takeBack(id) {
    const { message, isEdit, status } = this.find(id) ?? {};
    if (!message || status !== "unsent") return;
    const draftId = isEdit ? id : "";
    const texts = message.parts.flatMap((part) => part.type === "text" ? part.text : []);
    const files = message.parts.filter((part) => part.type === "file");
    this.setDraft(draftId, [...texts, this.drafts[draftId]].filter(Boolean).join("\n\n"));
    this.attached.set(draftId, [...files, ...this.attached.files[draftId] ?? []]);
    this.remove(id);
  }
  find(id) {
    return this.pending.find(({ message }) => message.id === id);
  }
  /** Keep a question that is about to be sent. */
  keep(question) {
    const sending = { ...question, status: "sending", error: void 0 };
    this.save(sending);
    this.put(sending);
  }
  /** Whether a question is still to be sent. Another page may have discarded it just now. */
  isWanted({ id }) {
    if (this.saved.has(id)) this.noteItem(this.keyOf("question", id), "unsent");
    return ["sending", "unsent"].includes(this.find(id)?.status ?? "");
  }
  markUnsent(id, error) {
    const question = this.find(id);
    if (question && question.status !== "sent") this.put({ ...question, status: "unsent", error });
  }
  /** Only a refusal is saved. Other reasons, such as a lost connection, may not hold for long. */
  markFailed(id, error) {
    this.markUnsent(id, error.message);
    const item = itemAt(this.keyOf("question", id));
    if (error instanceof Refused && item?.question && item.question.at === this.find(id)?.at)
      this.write("question", id, { ...item, refusal: error.message });
  }
  markSent(id) {
    const question = this.find(id);
    if (!question) return;
    this.unsave(id);
    this.put({ ...question, status: "sent", error: void 0 });
  }
  remove(id) {
    this.unsave(id);
    this.pending = this.pending.filter(({ message }) => message.id !== id);
    this.onChange();
  }
  /** Remove the questions that are among these stored messages. Their responses may be lost. */
  settle(stored) {
    this.stored = stored;
    for (const { message, isEdit } of this.pending) {
      const found = stored.findLast(({ id }) => id === message.id);
      const isSame = found && contentOf(found, isEdit) === contentOf(message, isEdit);
      if (isSame) this.remove(message.id);
    }
  }
  clear() {
    this.chatExists = false;
    for (const id of Object.keys({ ...this.drafts, ...this.attached.files })) this.endDraft(id);
    for (const { message } of this.pending) this.remove(message.id);
    for (const id of this.saved) this.unsave(id);
  }
  /** A field is empty until its draft is loaded, so what was typed by then does not replace it. */
  addToDraft(id, text) {
    const { text: old = "" } = JSON.parse(read(this.keyOf("draft", id)) ?? "{}");
    this.setDraft(id, text.startsWith(old) ? text : [old, text].filter(Boolean).join(" "));
  }
  hasFiles({ message, at }) {
    const known = this.find(message.id);
    return known?.at === at && known.message.parts.some(isFile);
  }
  /** List a question only once its files are read, so that it is not sent without them. */
  async loadFiles(key, question) {
    const kept = await keptFiles(key);
    const { message, at } = question;
    if (itemAt(key)?.question?.at !== at || this.hasFiles(question)) return;
    if (kept?.at === at) this.put({ ...question, message: { ...message, parts: kept.parts } });
    else if (this.find(message.id)?.at !== at) this.put({ ...question, error: FILES_LOST });
    this.settle(this.stored);
  }
  put(question) {
    const { id } = question.message;
    const others = this.pending.filter(({ message }) => message.id !== id);
    this.pending = [...others, question].sort((one, other) => one.at - other.at);
    this.onChange();
    if (question.status !== "sending") return;
    const markLate = () => this.find(id) === question && this.markUnsent(id, NO_CONNECTION);
    setTimeout(markLate, lateMs(question.message));
  }
  save(question) {
    const { id } = question.message;
    if (this.write("question", id, { question }) || this.saveApart(question)) this.saved.add(id);
  }
  /** Write an item without the question's files, and begin to store those. */
  saveApart(question) {
    const { message, at } = question;
    const parts = message.parts.filter((part) => !isFile(part));
    const withoutFiles = { ...question, message: { ...message, parts } };
    if (!this.write("question", message.id, { question: withoutFiles, files: "due" })) return false;
    const key = this.keyOf("question", message.id);
    void keepFiles(key, { at, parts: message.parts }).then((isKept) => {
      const item = itemAt(key);
      if (isKept && item?.question?.at === at)
        write(key, JSON.stringify({ ...item, files: "kept" }));
    });
    return true;
  }
  unsave(id) {
    if (!this.saved.delete(id)) return;
    this.write("question", id, null);
    void removeFiles(this.keyOf("question", id));
  }
  write(kind, id, value) {
    if (this.user === void 0) return false;
    const item = value && JSON.stringify({ ...value, chatExists: this.chatExists });
    return write(this.keyOf(kind, id), item);
  }
  keyOf(kind, id) {
    return PREFIX + JSON.stringify([this.user, this.url, kind, id]);
  }
};
function lateMs(body) {
  return LATE_MS + Math.round(JSON.stringify(body).length / 100);
}
function contentOf({ parts }, withFiles) {
  const compared = parts.filter(({ type }) => withFiles || type !== "file");
  return JSON.stringify(compared.map(({ type, text, filename }) => [type, text, filename]));
}
function textOf(item) {
  const parts = item?.question?.message.parts ?? item?.attached?.files ?? [];
  const texts = parts.flatMap((part) => "text" in part ? part.text : []);
  const names = parts.flatMap((part) => part.type === "file" ? part.filename ?? "A file" : []);
  return item?.text ?? (texts.join(" ") || names.join(", ") || (item?.files ? "A file" : ""));
}
function isFile({ type }) {
  return type === "file";
}
function itemAt(key) {
  return JSON.parse(read(key) ?? "null");
}
function read(key) {
  try {
    return window.localStorage.getItem(key);
  } catch {
    return null;
  }
}
function write(key, value) {
  try {
    if (value === null) window.localStorage.removeItem(key);
    else window.localStorage.setItem(key, value);
    return true;
  } catch {
    return false;
  }
}
function forget(key) {
  announce(key, null);
  return removeFiles(key);
}
function announce(key, newValue) {
  write(key, newValue);
  window.dispatchEvent(new window.StorageEvent("storage", { key, newValue }));
}
function itemsOf(user) {
  try {
    const items = Object.keys(window.localStorage).map((key) => [key, nameOf(key)]);
    return items.flatMap(([key, name]) => name?.[0] === user ? [[key, name]] : []);
  } catch {
    return [];
  }
}
function nameOf(key) {
  return key.startsWith(`${PREFIX}[`) ? JSON.parse(key.slice(PREFIX.length)) : void 0;
}

// src/frameworks/list-feed.ts
var PAUSE_FIRST_MS = 250;
var PAUSE_MAX_MS = 3e3;
var REFUSED_PAUSE_MS = 15e3;
var RELOAD_MS = 1e3;
var FAILURES_UNTIL_OFFLINE = 2;
var WAIT_UNTIL_OFFLINE_MS = 4e3;
var GAPS_MAX = 8;
var RESPONSE_MS2 = 1e3;
var feeds = /* @__PURE__ */ new Map();
var ListFeed = class _ListFeed {
  constructor(key, url, route) {
    this.key = key;
    this.url = url;
    this.route = route;
    this.marks = new ReadMarks(route, () => this.draw());
    this.listen("addEventListener");
  }
  key;
  url;
  rows = new KnownRows();
  route;
  access = "open";
  isOffline = false;
  lists = /* @__PURE__ */ new Set();
  marks;
  /** Every change after it will be applied. */
  position;
  /** The positions after which changes may have been missed. */
  gaps = /* @__PURE__ */ new Set();
  failures = 0;
  reloadedAt = -Infinity;
  /** When a leader with a connection was last heard. */
  heardAt = -Infinity;
  stopListening = onRemoval(() => this.noteRemoval());
  isCaughtUp = false;
  hasAnnouncedUser = false;
  tabs;
  /** Aborted when the lists have to be read again. */
  pages = new AbortController();
  catchingUp;
  /** Set while this tab has the lock or waits for it. */
  candidacy;
  /** This tab is the leader until it is aborted. */
  leadership;
  /** The feed that this tab's lists share for a route. */
  static of(url, user, fetch2) {
    const key = JSON.stringify([url, user]);
    if (!feeds.has(key)) feeds.set(key, new _ListFeed(key, url, new ListRoute(url, user, fetch2)));
    return feeds.get(key);
  }
  add(list) {
    this.lists.add(list);
    this.catchUp();
  }
  remove(list) {
    this.lists.delete(list);
    if (this.lists.size) return;
    feeds.delete(this.key);
    this.listen("removeEventListener");
    this.stopListening();
    this.leave();
  }
  /** The ids of the chats that the user is looking at. */
  get openIds() {
    return this.isVisible ? [...this.lists].flatMap((list) => list.open() ?? []) : [];
  }
  /** Read a page into `rows`. Without `signal`, a reload ends the read with an `AbortError`. */
  async page(own, cursor, signal = this.pages.signal) {
    const isFollowed = this.position !== void 0;
    const page = await this.rows.read(() => this.route.page(own, cursor, signal), signal);
    signal.throwIfAborted();
    if (!isFollowed) this.gaps.add(page.since);
    this.position ??= page.since;
    this.access = "open";
    this.join();
    return page;
  }
  /** Empty the lists of all tabs if this error is a refusal. Returns whether it is. */
  noteRefusal({ access }) {
    if (!access) return false;
    if (this.access === "open") this.broadcast({ access });
    this.empty(access);
    this.catchUp(REFUSED_PAUSE_MS);
    return true;
  }
  draw() {
    for (const list of this.lists) list.draw();
    if (this.isCaughtUp) this.marks.update(this.openIds, this.rows.byId);
  }
  get isVisible() {
    return document.visibilityState !== "hidden";
  }
  get isLeader() {
    return this.leadership?.aborted === false;
  }
  get name() {
    return `contextstore:${JSON.stringify([this.url, this.route.user])}`;
  }
  listen(method) {
    document[method]("visibilitychange", this.check);
    window[method]("focus", this.check);
    window[method]("online", this.reconnect);
    window[method]("pagehide", this.leave);
    window[method]("pageshow", this.noteShown);
    window[method]("storage", this.noteStorage);
  }
  /** Ask the route what has changed, or give up the connection if the tab is hidden. */
  check = () => {
    if (!this.isVisible) this.resign();
    else if (this.position !== void 0) this.addGap(this.position);
    this.catchUp();
    this.draw();
  };
  /** A request from before a change of network may never end. */
  reconnect = () => {
    this.resign();
    this.check();
  };
  /** A page in the back/forward cache hears of no erasure and no sign-out, so it keeps no row. */
  leave = () => {
    this.tabs?.close();
    this.tabs = void 0;
    this.empty(this.access);
  };
  noteShown = ({ persisted }) => persisted && this.check();
  noteStorage = ({ key, newValue }) => {
    if (key !== USER_KEY) return this.draw();
    const { user = newValue } = this.route;
    if (!newValue || newValue !== user) {
      this.hasAnnouncedUser = false;
      this.empty(newValue ? "other-user" : "signed-out");
    }
    if (this.position === void 0) this.catchUp();
  };
  /** A page has seen messages go, which a title may quote. Only a leader would bring the new one. */
  noteRemoval() {
    if (this.isLeader && !this.isOffline) return this.announce();
    const removedAt = performance.now();
    setTimeout(() => {
      const isFollowed = this.heardAt > removedAt - RESPONSE_MS2 || this.isLeader && !this.isOffline;
      if (isFollowed || this.position === void 0) return;
      this.empty(this.access);
      this.catchUp();
    }, RESPONSE_MS2);
  }
  /** Begin to hear the other tabs of this user. */
  join() {
    this.tabs ??= new BroadcastChannel(this.name);
    this.tabs.onmessage = ({ data }) => this.receive(data);
    if (!this.hasAnnouncedUser) write(USER_KEY, this.route.user);
    this.hasAnnouncedUser = true;
  }
  broadcast(broadcast) {
    this.tabs?.postMessage(broadcast);
  }
  receive(broadcast) {
    if (this.access !== "open") return;
    if ("access" in broadcast) {
      this.empty(broadcast.access);
      return this.catchUp();
    }
    if (this.isLeader) return;
    const { from, changes, isOffline } = broadcast;
    if (this.position !== void 0 && this.position !== from) {
      this.addGap(this.position);
      this.catchUp();
    }
    this.isOffline = isOffline;
    if (!isOffline) this.heardAt = performance.now();
    this.advance(changes);
  }
  advance(changes) {
    this.position = changes.since;
    this.rows.apply(changes);
    this.draw();
  }
  addGap(since) {
    this.gaps.add(since);
    if (this.gaps.size > GAPS_MAX) this.unload();
  }
  /** Load the lists and close the gaps, in the background, and then offer to lead. */
  catchUp(delayMs = 0) {
    this.catchingUp?.abort();
    if (!this.isVisible || !this.lists.size) return;
    this.catchingUp = new AbortController();
    const { signal } = this.catchingUp;
    this.readMissing(delayMs, signal).catch((error) => {
      if (signal.aborted || this.noteRefusal(error)) return;
      this.catchUp(this.noteFailure());
    });
  }
  async readMissing(delayMs, signal) {
    await pause(delayMs, signal);
    signal.throwIfAborted();
    const late = setTimeout(() => signal.aborted || this.setOffline(), WAIT_UNTIL_OFFLINE_MS);
    try {
      await Promise.all([...this.lists].map((list) => list.load(signal)));
      signal.throwIfAborted();
      this.rows.dropDoubted();
      this.draw();
      for (const since of this.gaps) {
        const request = () => this.route.changes(since, false, signal);
        const { reset } = await this.rows.read(request, signal);
        signal.throwIfAborted();
        if (reset) return this.reload();
        this.gaps.delete(since);
      }
    } finally {
      clearTimeout(late);
    }
    signal.throwIfAborted();
    this.failures = 0;
    this.isOffline = false;
    this.isCaughtUp = true;
    this.stand();
    this.draw();
  }
  stand() {
    if (this.candidacy) return;
    this.candidacy = new AbortController();
    whileLocked(this.name, this.candidacy.signal, (signal) => this.lead(signal));
  }
  resign() {
    this.candidacy?.abort();
    this.candidacy = void 0;
  }
  /** Wait for changes and pass them on, until `signal` is aborted. */
  async lead(signal) {
    if (signal.aborted) return;
    this.leadership = signal;
    this.announce();
    let waits = !this.isOffline;
    while (!signal.aborted) {
      const from = this.position;
      const soonest = pause(PAUSE_FIRST_MS, signal);
      try {
        const { reset, ...changes } = await this.route.changes(from, waits, signal);
        if (signal.aborted) return;
        if (reset) return this.reload();
        this.failures = 0;
        this.isOffline = false;
        this.broadcast({ from, changes, isOffline: false });
        this.advance(changes);
        if (waits && !changes.chats.length && !changes.gone.length) await soonest;
        waits = true;
      } catch (error) {
        if (signal.aborted || this.noteRefusal(error)) return;
        waits = false;
        const pauseMs = this.noteFailure();
        this.announce();
        await pause(pauseMs, signal);
      }
    }
  }
  /** Tell the other tabs the leader's position, so that they notice a gap. */
  announce() {
    const [since, { isOffline }] = [this.position, this];
    this.broadcast({ from: since, changes: { chats: [], gone: [], since }, isOffline });
  }
  /** Return the pause before the next attempt. */
  noteFailure() {
    if (++this.failures >= FAILURES_UNTIL_OFFLINE) this.setOffline();
    return Math.min(PAUSE_MAX_MS, PAUSE_FIRST_MS * 2 ** (this.failures - 1));
  }
  setOffline() {
    this.isOffline = true;
    this.rows.dropDoubted();
    this.draw();
  }
  reload() {
    const delayMs = Math.max(0, this.reloadedAt + RELOAD_MS - performance.now());
    this.reloadedAt = performance.now() + delayMs;
    this.unload();
    this.catchUp(delayMs);
  }
  empty(access) {
    this.unload();
    this.rows.dropDoubted();
    this.access = access;
    this.isOffline = false;
    this.draw();
  }
  /** Stop all requests, and forget the position. */
  unload() {
    this.resign();
    this.catchingUp?.abort();
    this.pages.abort();
    this.pages = new AbortController();
    this.position = void 0;
    this.isCaughtUp = false;
    this.gaps.clear();
    this.rows.doubt();
    for (const list of this.lists) list.unload();
  }
};
function pause(ms, signal) {
  if (!ms) return Promise.resolve();
  return new Promise((done) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      done();
    };
    const timer = setTimeout(end, ms);
    signal.addEventListener("abort", end);
  });
}

// src/frameworks/live-list.ts
var LOADING = {
  chats: [],
  drafts: [],
  hasOlder: false,
  isLoading: true,
  isOffline: false,
  access: "open"
};
var LiveList = class {
  /** @param url - Your route that calls `followList`, or `serve_list` in Python. */
  constructor(url, options = {}) {
    this.url = url;
    this.options = options;
    checkOptions(options, ["own", "open", "user", "liveUrl", "fetch"]);
    this.open = options.open;
  }
  url;
  options;
  /** It is replaced at each change. */
  state = LOADING;
  open;
  feed;
  range;
  isLoaded = false;
  loadingOlder;
  /** Ends with the newest write, so that writes arrive in order. */
  writing = Promise.resolve();
  listeners = /* @__PURE__ */ new Set();
  /** Call `listener` after each change. Returns a function that ends this. */
  subscribe = (listener) => {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  };
  /** Load the list, and follow it. Returns a function that ends this, and empties the list. */
  connect() {
    const send = (...call) => (this.options.fetch ?? fetch)(...call);
    const feed = ListFeed.of(this.url, this.options.user?.toString(), send);
    const selection = {
      open: () => this.open,
      load: (signal) => this.load(feed, signal),
      unload: () => this.isLoaded = false,
      draw: () => this.set(this.stateIn(feed))
    };
    this.feed = feed;
    feed.add(selection);
    selection.draw();
    return () => {
      feed.remove(selection);
      [this.feed, this.range, this.isLoaded] = [void 0, void 0, false];
      this.set(LOADING);
    };
  }
  /** Name the chat that is on display now, or none. */
  setOpen = (id) => {
    this.open = id;
    this.feed?.draw();
  };
  /** Add the next page. Throws `RouteError`. */
  loadOlder = () => this.loadingOlder ??= this.readOlder().finally(() => this.loadingOlder = void 0);
  /**
   * Change the user's own fields on a chat. Null removes a field. All lists show the change once
   * the store has it. Throws `RouteError`.
   */
  updateOwn = async (id, own) => {
    const { feed } = this;
    if (!feed) throw new RouteError(NO_CONNECTION);
    const incarnation = feed.rows.byId.get(id)?.incarnation;
    const written = this.writing.then(() => feed.route.write({ id, incarnation, own }));
    this.writing = written.catch((error) => {
      if (error.access === "signed-out") feed.noteRefusal(error);
    });
    await written;
  };
  /** Read the first page, or after a reset as many as were shown. */
  async load(feed, signal) {
    if (this.isLoaded) return;
    const shown = this.range?.last;
    let range = await this.readPage(feed, { cursor: "" }, signal);
    while (range.cursor && shown && compareRows(range.last, shown) < 0) {
      range = await this.readPage(feed, range, signal);
    }
    signal.throwIfAborted();
    if (feed === this.feed) [this.range, this.isLoaded] = [range, true];
  }
  async readOlder() {
    const { feed, range } = this;
    if (!feed || !range?.cursor || !this.isLoaded) return;
    try {
      const longer = await this.readPage(feed, range);
      if (range === this.range && this.isLoaded) this.range = longer;
      feed.draw();
    } catch (error) {
      if (range !== this.range || !this.isLoaded) return;
      feed.noteRefusal(error);
      throw error;
    }
  }
  async readPage(feed, range, signal) {
    const { chats, next_cursor } = await feed.page(this.options.own ?? {}, range.cursor, signal);
    const last = chats.concat(range.last ?? []).sort(compareRows).at(-1);
    const longer = { last, cursor: next_cursor };
    return chats.length || !next_cursor ? longer : this.readPage(feed, longer, signal);
  }
  stateIn(feed) {
    const { access, isOffline, openIds } = feed;
    if (access !== "open") return { ...LOADING, isLoading: false, isOffline, access };
    const chats = [...feed.rows.byId.values()].filter((row) => this.shows(row)).sort(compareRows).map((row) => row.unread && openIds.includes(row.id) ? { ...row, unread: false } : row);
    const isLoading = !this.isLoaded && !chats.length;
    const hasOlder = !isLoading && Boolean(this.range?.cursor);
    return { chats, drafts: this.draftsIn(feed), hasOlder, isLoading, isOffline, access };
  }
  /** A row beyond the pages that were read stays hidden, or the list would have a hole. */
  shows(row) {
    const { range } = this;
    if (!range || !isSelected(row.own, this.options.own ?? {})) return false;
    return !range.cursor || compareRows(row, range.last) <= 0;
  }
  draftsIn({ route: { user }, rows }) {
    const [start, end] = this.options.liveUrl?.(ANY_ID).split(ANY_ID) ?? [];
    if (user === void 0 || start === void 0 || end === void 0) return [];
    return [...typedChats(user)].filter(([url]) => url.startsWith(start) && url.endsWith(end)).map(([url, title]) => ({
      id: idIn(url.slice(start.length, url.length - end.length)),
      title
    })).filter(({ id }) => id !== this.open && !rows.byId.has(id)).sort((first, second) => first.id.localeCompare(second.id));
  }
  set(state) {
    if (JSON.stringify(state) === JSON.stringify(this.state)) return;
    this.state = state;
    for (const listener of this.listeners) {
      try {
        listener(state);
      } catch (error) {
        console.error(error);
      }
    }
  }
};
var ANY_ID = "__chat_id__";
function idIn(part) {
  return part.replace(/%([0-7][\da-f])/gi, (_, code) => String.fromCharCode(parseInt(code, 16)));
}

// src/sse.ts
var SILENCE_MS2 = 4e4;
var Events = class {
  decoder = new TextDecoder();
  rest = "";
  fields = {};
  /** The name, data and id, if it has one, of each event that these bytes complete. */
  *in(bytes) {
    const lines = this.decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = this.rest + lines[0];
    this.rest = lines.pop();
    for (const line of lines) {
      const [, name, value] = /^([^:\r]*)(?:: ?(.*?))?\r?$/s.exec(line);
      if (name) {
        this.fields[name] = value ?? "";
      } else if (value === void 0) {
        const { event = "message", data, id } = this.fields;
        this.fields = {};
        if (data !== void 0) yield [event, data, id];
      }
    }
  }
};

// src/frameworks/connection.ts
var RECONNECT_MS = 250;
var RETRY_MS2 = 3e3;
var FAILURES_UNTIL_OFFLINE2 = 2;
var WAIT_UNTIL_OFFLINE_MS2 = 4e3;
var Connection = class {
  constructor(page) {
    this.page = page;
  }
  page;
  running;
  isStarted = false;
  isPaused = false;
  /** Names the state of the chat while the page has exactly that. */
  lastEventId = "";
  /** Follow the chat in the background. Returns a function that ends this. */
  start() {
    const renew = () => this.renew();
    document.addEventListener("visibilitychange", renew);
    window.addEventListener("online", renew);
    this.isStarted = true;
    renew();
    return () => {
      document.removeEventListener("visibilitychange", renew);
      window.removeEventListener("online", renew);
      this.isStarted = false;
      renew();
    };
  }
  setPaused(isPaused) {
    if (isPaused === this.isPaused) return;
    this.isPaused = isPaused;
    this.renew();
  }
  /** Close the stream, and open another at once if the page needs one. */
  renew() {
    this.running?.abort();
    this.forgetPosition();
    const isHidden = document.visibilityState === "hidden";
    if (!this.isStarted || this.isPaused || isHidden) return this.page.rest();
    this.running = new AbortController();
    void this.keepFollowing(this.running.signal);
  }
  /** Let the next stream begin with a whole page. */
  forgetPosition() {
    this.lastEventId = "";
  }
  async keepFollowing(closed) {
    let failures = 0;
    let refusals = 0;
    while (!closed.aborted) {
      const outcome = await this.follow(closed).catch(
        (error) => error instanceof RouteError && error.access ? "refused" : "failed"
      );
      if (closed.aborted) return;
      failures = outcome === "failed" ? failures + 1 : 0;
      refusals = outcome === "refused" ? refusals + 1 : 0;
      if (failures >= FAILURES_UNTIL_OFFLINE2) this.page.report(true);
      const backoffMs = Math.min(RETRY_MS2, RECONNECT_MS * 2 ** failures);
      const pauseMs = refusals ? RETRY_MS2 * Math.min(refusals, 10) : backoffMs;
      await new Promise((done) => setTimeout(done, pauseMs));
    }
  }
  /** Apply the events of one stream. Throws if it brings nothing, or if a read fails. */
  async follow(closed) {
    const stream = new AbortController();
    const { signal } = stream;
    abortWith(closed, stream);
    const watch = () => setTimeout(() => stream.abort(), SILENCE_MS2);
    let silence = watch();
    const wait = setTimeout(() => signal.aborted || this.page.report(true), WAIT_UNTIL_OFFLINE_MS2);
    try {
      const headers = this.lastEventId ? { "Last-Event-ID": this.lastEventId } : void 0;
      const response = await this.page.open({ headers, signal });
      if (!response.headers.get("Content-Type")?.includes("text/event-stream")) {
        throw new Error("The route gives no events.");
      }
      const reader = response.body.pipeThrough(new TransformStream(), { signal }).getReader();
      const events = new Events();
      const next = () => reader.read().catch(() => ({ value: void 0 }));
      let { value } = await next();
      if (!value) throw new Error("The stream has ended without an event.");
      clearTimeout(wait);
      this.page.report(false);
      for (; value; { value } = await next()) {
        clearTimeout(silence);
        silence = watch();
        for (const [event, data, id] of events.in(value)) {
          await this.page.apply(event, JSON.parse(data), signal);
          if (event === "deleted") return "refused";
          this.lastEventId = id ?? this.lastEventId;
        }
      }
      return "ended";
    } finally {
      clearTimeout(wait);
      clearTimeout(silence);
      stream.abort();
    }
  }
};

// src/frameworks/marks.ts
var UNFINISHED = "unfinished";
var ENDING = "ending";

// src/frameworks/page-events.ts
var EMPTY = {
  messages: [],
  previous: null,
  turn: null,
  chat: { title: null, visibility: null, cleared_seq: 0, window: null }
};
function withEvent(page, event, data) {
  switch (event) {
    case "page":
      return data;
    case "message":
      return withMessage(page, data.message, data.keep);
    case "text":
      return changed(page, data.id, ({ parts, ...fields }) => {
        const part = parts[data.part];
        return {
          ...fields,
          parts: parts.with(data.part, { ...part, text: part.text + data.text })
        };
      });
    case "turn":
      return { ...page, turn: data.turn };
    case "chat":
      return { ...page, chat: data.chat };
    default:
      return page;
  }
}
function withOlder(page, older) {
  return { ...page, messages: [...older.messages, ...page.messages], previous: older.previous };
}
function oldestSeq({ messages }) {
  return messages[0]?.metadata?.stored.seq ?? Infinity;
}
function withMessage(page, message, keep) {
  if (!page.messages.some(({ id }) => id === message.id)) {
    return { ...page, messages: [...page.messages, message] };
  }
  return changed(page, message.id, ({ parts }) => ({
    ...message,
    parts: [...parts.slice(0, keep), ...message.parts]
  }));
}
function changed(page, id, change) {
  return { ...page, messages: page.messages.map((each) => each.id === id ? change(each) : each) };
}

// src/frameworks/live-page.ts
var TIMEOUT_MS2 = 1e4;
var ECHO_MS = 3e3;
var BROKEN = ["failed", "abandoned", "step_limit"];
var SAME_EVENT_MS = 1e3;
var usedFirst = /* @__PURE__ */ new WeakSet();
var LivePage = class {
  /** @param url - Your live route, whose `GET` calls `follow`, or `serve` in Python. */
  constructor(url, options = {}) {
    this.url = url;
    checkOptions(options, ["user", "postUrl", "first", "fetch"]);
    this.first = options.first;
    this.page = this.first && !usedFirst.has(this.first) ? this.first : EMPTY;
    this.user = options.user?.toString();
    this.route = new Route(
      url,
      options.postUrl ?? url,
      (...call) => (options.fetch ?? fetch)(...call)
    );
    this.typed = new Typed(url, () => this.set({}));
    this.connection = new Connection({
      open: (init) => this.enter("", init),
      apply: (event, data, signal) => this.apply(event, data, signal),
      report: (isOffline) => isOffline !== this.state.isOffline && this.set({ isOffline }),
      rest: () => this.set({ isCurrent: this.state.access !== "open" })
    });
    const flags = { access: "open", isCurrent: false, isOffline: false };
    this.state = { ...this.page, ...NOTHING_TYPED, ...flags };
  }
  url;
  /** It is replaced at each change. A message that has not changed stays the same object. */
  state;
  /** @internal */
  typed;
  page;
  first;
  /** Counts the whole pages that the route has sent. */
  pageCount = 0;
  /** What the page has stopped drawing since the last of them. */
  dropped = { seqs: [] };
  user;
  hasAnnouncedUser = false;
  route;
  connection;
  listeners = /* @__PURE__ */ new Set();
  /** Ends with the newest question's request, so that questions arrive in order. */
  sending = Promise.resolve();
  /** The requests for another answer, so that a double click makes only one. */
  regenerations = /* @__PURE__ */ new WeakMap();
  /** Call `listener` after each change. Returns a function that ends this. */
  subscribe = (listener) => {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  };
  /** Load what was typed, and follow the chat. Returns a function that ends this. */
  connect() {
    const onStorage = (event) => this.noteStorage(event);
    const onFocus = () => void this.checkAccess().catch(() => {
    });
    const onLeave = () => this.pageCount && this.drop({});
    const onPageHide = ({ persisted }) => persisted && onLeave();
    const stopListening = onRemoval((removal) => this.noteRemoval(removal));
    if (this.first) usedFirst.add(this.first);
    window.addEventListener("pagehide", onPageHide);
    window.addEventListener("storage", onStorage);
    window.addEventListener("focus", onFocus);
    if (this.user !== void 0) this.typed.open(this.user);
    const disconnect = this.connection.start();
    this.set({});
    return () => {
      window.removeEventListener("storage", onStorage);
      window.removeEventListener("focus", onFocus);
      window.removeEventListener("pagehide", onPageHide);
      stopListening();
      disconnect();
      onLeave();
    };
  }
  /** @internal While it is paused, the page holds no connection. */
  setPaused(isPaused) {
    this.connection.setPaused(isPaused);
  }
  /** @internal Whether the page has stopped drawing a stored message, which may be erased. */
  hasDropped(message) {
    return seqOf(message) !== void 0 && isAmong(this.dropped, message);
  }
  /** Keep the text of the field for a new question, or for the edit of this one. */
  setDraft = (text, editedId = "") => {
    if (this.state.access !== "other-user") this.typed.setDraft(editedId, text);
  };
  /** Keep the files that are attached to a draft. `send` does not add them by itself. */
  setDraftFiles = (files, editedId = "") => {
    if (this.state.access !== "other-user") this.typed.attached.set(editedId, files);
  };
  /** Remove a draft's text and files, as when an edit is cancelled. */
  clearDraft = (editedId = "") => {
    if (this.state.access !== "other-user") this.typed.endDraft(editedId);
  };
  /**
   * Send a question, or an edit of the one with this id, and clear its draft. It is in `pending`
   * until the store has it, so this never throws. An edit without a change asks for another answer.
   */
  send = (content, editedId = "") => {
    if (this.state.access === "other-user") return Promise.resolve();
    const parts = typeof content === "string" ? [{ type: "text", text: content }] : content;
    const id = editedId || crypto.getRandomValues(new BigUint64Array(2)).join("-");
    const message = { id, role: "user", parts };
    const question = { message, isEdit: Boolean(editedId), at: Date.now() };
    const stored = this.page.messages.find((each) => each.id === editedId);
    const sent = stored && hasSameContent(stored, message) ? this.askAgain(stored, true).catch((error) => {
      this.typed.keep(question);
      this.typed.markFailed(id, error);
    }) : this.enqueue(question);
    this.clearDraft(editedId);
    return sent;
  };
  /** Send an unsent question again. It keeps its id, so it is answered only once. */
  resend = async (id) => {
    const question = this.typed.find(id);
    if (question?.status === "unsent") await this.enqueue(question);
  };
  /** Remove an unsent question. If the store has got it after all, it is still answered. */
  discard = (id) => this.typed.remove(id);
  /** As `discard`, but its text and files go back into the draft. */
  takeBack = (id) => this.typed.takeBack(id);
  /**
   * Retry an answer that has failed or was cut, and otherwise ask for another. `message` is that
   * answer or its question. With `isAfresh`, a cut answer is replaced too. Throws `RouteError`.
   */
  regenerate = (message, isAfresh = false) => {
    const request = this.regenerations.get(message) ?? this.askAgain(message, isAfresh);
    this.regenerations.set(message, request);
    request.catch(() => this.regenerations.delete(message));
    return request;
  };
  /** Approve or deny the call with this `approval.id`. Throws `RouteError`. */
  decide = async (answer, id, approved) => {
    const index = answer.parts.findLastIndex((part) => part.approval?.id === id);
    const call = answer.parts[index];
    const decided = { ...call, state: "approval-responded", approval: { id, approved } };
    await this.checkAccess();
    await this.post({ message: { ...answer, parts: answer.parts.with(index, decided) } });
    const newest = await this.read("").catch(() => EMPTY);
    const stored = newest.messages.find((each) => each.id === answer.id)?.parts[index];
    const state = stored ? callState(stored) : "asking";
    if (state === "cancelled" && approved) throw new RouteError("This call was cancelled.");
    if (state !== "asking" && state !== "cancelled" && state === "denied" === approved) {
      throw new RouteError(`This call was already ${approved ? "denied" : "approved"}.`);
    }
  };
  /** End the answer for all tabs, by a `DELETE` to the live route. Throws `RouteError`. */
  stop = () => this.route.stop(AbortSignal.timeout(TIMEOUT_MS2));
  /** Add the messages before the oldest one, and return them. Throws `RouteError`. */
  loadOlder = async () => {
    const { previous } = this.page;
    if (previous === null) return [];
    const older = await this.read(previous);
    if (this.page.previous !== previous) return [];
    this.page = withOlder(this.page, older);
    this.set({});
    return older.messages;
  };
  /**
   * Throw a `RouteError` unless the route still serves this user and this chat. Otherwise
   * a request could go out as another user's, or bring a deleted chat back.
   */
  async checkAccess() {
    const hasExisted = this.typed.chatExists;
    const { access } = this.state;
    try {
      const response = await this.enter("check&", { signal: AbortSignal.timeout(TIMEOUT_MS2) });
      void response.body?.cancel();
    } catch (error) {
      if (error.access !== "denied" || hasExisted) throw error;
    } finally {
      if (this.state.access !== access) this.connection.renew();
    }
    if (hasExisted && !this.typed.chatExists) throw refusal("deleted");
  }
  /** @internal The store has a question. It stays on the page until its event comes. */
  noteSent(id) {
    this.typed.markSent(id);
    const sent = this.typed.find(id);
    if (!sent) return;
    if (this.state.access !== "open") this.connection.renew();
    const isMissed = () => this.state.isCurrent && !this.state.isOffline;
    setTimeout(() => sent === this.typed.find(id) && isMissed() && this.typed.remove(id), ECHO_MS);
  }
  enqueue(question) {
    this.typed.keep(question);
    return this.sending = this.sending.then(() => this.deliver(question));
  }
  async deliver({ message, isEdit }) {
    try {
      await this.checkAccess();
      if (!this.typed.isWanted(message)) return;
      await this.post({ message, messageId: isEdit ? message.id : void 0 });
      this.noteSent(message.id);
    } catch (error) {
      this.typed.markFailed(message.id, error);
    }
  }
  async askAgain(shown, isAfresh) {
    const { messages } = this.page;
    const earlier = messages.slice(0, messages.findIndex(({ id }) => id === shown.id) + 1);
    const message = earlier.findLast(({ role }) => role === "user");
    await this.checkAccess();
    const marks = shown.metadata;
    const mayGoOn = marks?.[UNFINISHED] || BROKEN.includes(marks?.[ENDING]);
    const trigger = mayGoOn && !isAfresh ? "retry-message" : "regenerate-message";
    const isNamed = isAfresh || shown.role !== "user";
    await this.post(
      isNamed ? { message, trigger, messageId: shown.id } : { message, trigger: "regenerate-message" }
    );
  }
  /** Post what the AI SDK's `useChat` would. */
  post(body) {
    return this.route.post(JSON.stringify(body), AbortSignal.timeout(10 * lateMs(body)));
  }
  async read(before, signal = AbortSignal.timeout(SILENCE_MS2)) {
    const response = await this.route.get(`before=${before}&`, { signal });
    const page = await response.json().catch(() => {
      throw new RouteError(NO_CONNECTION);
    });
    return page;
  }
  /** Send a `GET`, and note what its response says about the user and the chat. */
  async enter(query, init) {
    const hasExisted = this.typed.chatExists;
    try {
      const response = await this.route.get(query, init);
      init.signal?.throwIfAborted();
      const [user, exists] = ["Chat-User", "Chat-Exists"].map((name) => response.headers.get(name));
      if (typeof user === "string") this.noteUser(decodeURIComponent(user));
      if (exists === "true") this.typed.noteChat();
      if (exists === "false" && hasExisted) this.noteDeleted();
      if (exists === "false" && this.typed.chatExists) {
        void response.body?.cancel();
        return this.enter(query, init);
      }
      const staysDeleted = this.state.access === "deleted" && exists === "false";
      if (!staysDeleted && this.state.access !== "open") this.set({ access: "open" });
      return response;
    } catch (error) {
      const { access } = error;
      if (!access) throw error;
      const newest = read(USER_KEY);
      const isReplaced = access === "denied" && newest && newest !== (this.user ?? newest);
      const staysDeleted = access === "denied" && this.state.access === "deleted";
      this.empty(isReplaced ? "other-user" : staysDeleted ? "deleted" : access);
      throw isReplaced ? refusal("other-user") : error;
    }
  }
  noteUser(user) {
    if (!user && this.user) throw refusal("signed-out");
    if (!user) return;
    this.user ??= user;
    if (user !== this.user) throw refusal("other-user");
    if (this.hasAnnouncedUser) return;
    this.hasAnnouncedUser = true;
    this.typed.open(user);
    write(USER_KEY, user);
  }
  noteDeleted() {
    this.typed.clear();
    const wasShown = this.page.messages.length > 0;
    this.empty("deleted");
    if (wasShown) announceRemoval({ url: this.url });
  }
  /** Another page has seen messages go. This one may be hidden, or have lost its connection. */
  noteRemoval(removal) {
    if (removal.url !== this.url) return;
    const { pageCount } = this;
    const dropIfMissed = () => {
      const isShown = this.page.messages.some((message) => isAmong(removal, message));
      if (pageCount === this.pageCount && (isShown || !pageCount)) this.drop(removal);
    };
    if (this.state.isCurrent && !this.state.isOffline) setTimeout(dropIfMissed, SAME_EVENT_MS);
    else dropIfMissed();
  }
  /** Stop drawing messages, and the title that may quote them, until the route sends a whole page. */
  drop({ seqs }) {
    const { messages, chat } = this.page;
    const kept = messages.filter((message) => !isAmong({ seqs }, message));
    this.page = seqs ? { ...this.page, messages: kept, chat: { ...chat, title: null } } : EMPTY;
    this.dropped = { seqs: seqs && this.dropped.seqs?.concat(seqs) };
    this.set({ isCurrent: this.state.access !== "open" });
    this.connection.renew();
  }
  /** A whole page has replaced the messages `before`. */
  noteReplaced(before) {
    this.pageCount++;
    this.dropped = { seqs: [] };
    const { messages } = this.page;
    const removed = removedFrom(before, messages);
    const seqs = new Set(messages.map(seqOf));
    for (const message of removed.filter(({ id }) => this.typed.hasDraft(id))) {
      const next = before[before.indexOf(message) + 1] ?? message;
      if (seqs.has(seqOf(message)) || seqs.has(seqOf(next))) this.typed.endDraft(message.id);
    }
    if (removed.length) announceRemoval({ url: this.url, seqs: removed.map(seqOf) });
  }
  noteStorage({ key, newValue }) {
    if (key !== USER_KEY) return this.typed.noteItem(key ?? "", "sending");
    if (!newValue) {
      this.hasAnnouncedUser = false;
      this.empty("signed-out");
    }
    this.connection.renew();
  }
  empty(access) {
    this.page = EMPTY;
    this.connection.forgetPosition();
    this.set({ access, isCurrent: true, isOffline: false });
  }
  async apply(event, data, signal) {
    if (event === "deleted") return this.noteDeleted();
    let page = withEvent(this.page, event, data);
    while (event === "page" && (page.previous ?? 0) > oldestSeq(this.page)) {
      page = withOlder(page, await this.read(page.previous, signal));
    }
    signal.throwIfAborted();
    const before = this.page.messages;
    this.page = page;
    if (event === "page") this.noteReplaced(before);
    this.typed.settle(page.messages);
    if (event === "page" && page.messages.length) {
      const sent = this.typed.pending.filter(({ status }) => status === "sent");
      for (const { message } of sent) this.typed.remove(message.id);
    }
    this.set({ isCurrent: true });
  }
  set(change) {
    const state = { ...this.state, ...this.page, ...change };
    const { pending, drafts, attached } = this.typed;
    const editedId = state.messages.findLast(({ id }) => this.typed.hasDraft(id))?.id ?? "";
    const typed = { pending, drafts, draftFiles: attached.files, editedId };
    this.state = { ...state, ...state.access === "other-user" ? NOTHING_TYPED : typed };
    this.listeners.forEach((listener) => listener(this.state));
  }
};
function hasSameContent(stored, edited) {
  const contentOf2 = ({ parts }) => JSON.stringify(parts.map(({ type, text, url, data }) => [type, text, url, data]));
  return contentOf2(stored) === contentOf2(edited);
}
var NOTHING_TYPED = { pending: [], drafts: {}, draftFiles: {}, editedId: "" };
export {
  LiveList,
  LivePage,
  RouteError,
  callState,
  forgetChat,
  onRemoval,
  signOut,
  typedChats,
  unsentTexts
};
