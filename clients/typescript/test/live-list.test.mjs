// The live list of chats, from the app's route to the browser. tests/examples has real tabs.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { Store } from "contextstore-client";
import { followList, openChat } from "contextstore-client/ai-sdk";
import { forgetChat, LiveList, LivePage, signOut } from "contextstore-client/browser";
import { useChatList } from "contextstore-client/react";
import { transform } from "esbuild";

import { newBrowser, show, titles } from "./lists.mjs";
import { examples, read, run } from "./manual.mjs";
import { seededChoice, seeds, store } from "./support.mjs";

const gate = () => /** @type {any} */ (Promise).withResolvers();

test("a list follows changes on its older pages, and has no hole", async (context) => {
  const browser = newBrowser();
  const [a, b, c, d] = await browser.chats(..."abcdefg");
  const list = await browser.open(context);
  assert.deepEqual([titles(list), list.state.hasOlder], ["g,f,e", true]);

  await a.update({ metadata: { title: "A" } });
  await Promise.all([list.loadOlder(), list.loadOlder()]);
  await c.update({ metadata: { title: "C" } });
  await d.delete();
  await until(() => titles(list) === "g,f,e,C,b");

  await b.append({ role: "user", content: "More" });
  await list.loadOlder();
  await until(() => titles(list) === "b,g,f,e,C,A");
  assert.equal(list.state.hasOlder, false);
});

test("the selections of two tabs share one connection", async (context) => {
  const browser = newBrowser();
  const [a, b] = await browser.chats("a", "b");
  const others = await browser.open(context, { own: { pinned: false, archived: null } });
  const work = await browser.open(context, { own: { tags: "work" } });
  const pinned = await browser.open(context, { own: { pinned: true }, user: browser.user });

  await others.updateOwn(a.id, { pinned: true });
  const opened = await openChat(store, b.id, browser.user, "write");
  const row = await opened?.updateOwn({ archived: true, tags: ["home", "work"] });

  await until(() => [others, pinned, work].map(titles).join("|") === "|a|b");
  assert.deepEqual(work.state.chats, [row]);
  await until(() => browser.polls === 1);
  await assert.rejects(b.updateOwn({ pinned: true }), /openChat/);
  await assert.rejects(work.updateOwn(b.id, /** @type {any} */ ({ a: {} })), {
    isUncertain: false,
  });
});

test("a tab goes on when the one with the connection closes", async (context) => {
  const browser = newBrowser();
  const first = new LiveList(browser.url, { fetch: browser.fetch });
  const close = first.connect();
  await until(() => browser.polls);
  const second = await browser.open(context, { user: browser.user });

  close();
  await browser.chats("a");

  await until(() => titles(second) === "a");
  assert.deepEqual(first.state.chats, []);
});

test("a slow page brings back no row that has changed or gone since", async (context) => {
  const browser = newBrowser();
  const [secret, renamed] = await browser.chats("secret", "old", "c", "d", "e");
  const list = await browser.open(context);
  const [isRead, mayArrive] = [gate(), gate()];
  browser.hold = (query) => (query.get("cursor") ? (isRead.resolve(), mayArrive.promise) : null);
  const loading = list.loadOlder();
  await isRead.promise;

  await secret.delete({ purge: true });
  await renamed.update({ metadata: { title: "new" } });
  await browser.chats("f");
  await until(() => titles(list) === "f,e,d,c");
  mayArrive.resolve();
  await loading;

  assert.equal(titles(list), "f,e,d,c,new");
});

test("a change during the first load reaches a tab that does not lead", async (context) => {
  const browser = newBrowser();
  const [a] = await browser.chats("a");
  const leader = await browser.open(context);
  await until(() => browser.polls);
  browser.hold = async (query) => {
    if (!query.has("own")) return;
    await a.delete();
    await until(() => titles(leader) === "");
  };

  const late = await browser.open(context, { user: browser.user });

  await until(() => titles(late) === "");
});

test("a reset reads all shown pages again, and never empties the list", async (context) => {
  const browser = newBrowser();
  const [, b] = await browser.chats(..."abcdefg");
  const list = await browser.open(context);
  await list.loadOlder();
  const seen = new Set();
  list.subscribe(({ chats }) => seen.add(chats.length));
  browser.hold = (query) => {
    if (!query.has("wait")) return;
    browser.hold = () => {};
    return Response.json({ user: browser.user, reset: true, chats: [], gone: [], since: "x" });
  };

  await b.delete();

  await until(() => titles(list) === "g,f,e,d,c,a");
  assert.deepEqual([...seen], [5, 6].slice(-seen.size));
});

test("a hidden tab holds no connection, reads nothing, and catches up", async (context) => {
  const browser = newBrowser();
  const [a, b] = await browser.chats("a", "b");
  const list = await browser.open(context, { open: a.id });
  await until(() => browser.polls);
  show(false);
  context.after(() => show(true));
  await until(() => !browser.polls);

  await b.delete();
  await answer(a);
  assert.equal(await isUnread(a, browser.user), true);
  show(true);

  await until(async () => titles(list) === "a" && !(await isUnread(a, browser.user)));
});

test("without a connection, a list drops its rows when a page sees an erasure", async (context) => {
  const browser = newBrowser();
  const [secret] = await browser.chats("secret", "b");
  const list = await browser.open(context);
  show(false);
  context.after(() => show(true));

  await secret.delete();
  await forgetChat(browser.user, `/chats/${secret.id}/live`);

  await until(() => titles(list) === "");
  show(true);
  await until(() => titles(list) === "b");
});

test("only the open chat is marked as read, also beyond the loaded pages", async (context) => {
  const browser = newBrowser();
  const [old] = await browser.chats("old");
  await answer(old);
  const [, , a] = await browser.chats("c", "b", "a");
  await answer(a);

  const list = await browser.open(context, { open: old.id });
  await until(async () => !(await isUnread(old, browser.user)));
  assert.equal(list.state.chats[0].unread, true);

  list.setOpen(a.id);
  await until(async () => !(await isUnread(a, browser.user)));
});

test("a page that is left keeps no row for Back", async (context) => {
  const browser = newBrowser();
  const [secret] = await browser.chats("secret", "b");
  const list = await browser.open(context);

  window.dispatchEvent(new window.PageTransitionEvent("pagehide", { persisted: true }));
  assert.deepEqual(list.state.chats, []);
  await secret.delete({ purge: true });
  list.subscribe(() => assert.doesNotMatch(titles(list), /secret/));
  window.dispatchEvent(new window.PageTransitionEvent("pageshow", { persisted: true }));

  await until(() => titles(list) === "b");
});

test("a list empties for a sign-out or another user, and writes nothing for them", async (context) => {
  const browser = newBrowser();
  const [a] = await browser.chats("a");
  await a.addMember("bob");
  const list = await browser.open(context);
  await until(() => browser.polls);

  browser.session = "bob";
  await assert.rejects(list.updateOwn(a.id, { pinned: true }), /Another user/);
  window.dispatchEvent(new window.Event("focus"));
  await until(() => list.state.access === "other-user");
  assert.deepEqual(list.state.chats, []);

  browser.session = browser.user;
  window.dispatchEvent(new window.Event("focus"));
  await until(() => titles(list) === "a");
  browser.session = undefined;
  void signOut(browser.user);
  assert.deepEqual([list.state.access, list.state.chats], ["signed-out", []]);
});

test("all tabs show an outage, keep their rows, and recover without a change", async (context) => {
  const browser = newBrowser();
  const [a] = await browser.chats("a");
  const lists = [await browser.open(context), await browser.open(context, { user: browser.user })];
  await until(() => browser.polls);

  browser.hold = () => new Response(null, { status: 502 });
  await assert.rejects(lists[0].updateOwn(a.id, { pinned: true }), /will show whether/);
  await until(() => lists.every(({ state }) => state.isOffline && state.chats.length));
  browser.hold = () => {};

  await until(() => lists.every(({ state }) => !state.isOffline && state.chats[0].own.pinned));
});

test("a new chat with a draft is listed until the store has it", async (context) => {
  const browser = newBrowser();
  const { user } = browser;
  const id = `team:${randomUUID()}`;
  const liveUrl = (/** @type {string} */ id) => `/chats/${encodeURIComponent(id)}/live`;
  const list = await browser.open(context, { open: id, liveUrl });
  const page = new LivePage(liveUrl(id), { user, fetch: () => Promise.reject(new TypeError()) });
  page.connect()();
  page.setDraft("Oslo");

  list.setOpen("other");
  assert.deepEqual(list.state.drafts, [{ id, title: "Oslo" }]);

  await store.context(id, { metadata: { user } }).append({ role: "user", content: "Oslo?" });
  await until(() => titles(list) === "Oslo?");
  assert.deepEqual(list.state.drafts, []);
});

test("the hook follows its selection", async (context) => {
  const browser = newBrowser();
  const [a] = await browser.chats("a", "b");
  const hook = render(() =>
    useChatList(browser.url, { own: { archived: false }, fetch: browser.fetch }),
  );
  context.after(hook.close);
  await until(() => hook.current?.chats.length === 2);

  await hook.current.updateOwn(a.id, { archived: true });

  await until(() => titles({ state: hook.current }) === "b");
});

test("the route keeps to its prefix and metadata, and refuses bad input", async () => {
  const [user, tenant] = [randomUUID(), new Store({ prefix: `${randomUUID()}:` })];
  for (const [id, team] of [
    ["in-1", "a"],
    ["in-2", "b"],
    ["out", "a"],
  ]) {
    await tenant.context(id, { metadata: { user, team } }).append({ role: "user", content: id });
  }
  const scope = { user, prefix: "in-", metadata: { team: "a" } };
  const get = (query = "") => followList(tenant, scope, new Request(`http://page?${query}`));
  const post = (/** @type {unknown} */ body) =>
    followList(
      tenant,
      scope,
      new Request("http://page", { method: "POST", body: JSON.stringify(body) }),
    );

  const { chats, since } = await (await get("user=bob&prefix=")).json();
  assert.deepEqual(
    chats.map((/** @type {any} */ { id }) => id),
    ["in-1"],
  );
  await tenant.context("in-1").delete();
  assert.deepEqual((await (await get(`${new URLSearchParams({ since })}`)).json()).gone, ["in-1"]);

  const responses = await Promise.all([
    ...["own=[", "own=[]", "cursor=x"].map(get),
    ...[null, { user, id: ".." }, { user, id: "in-2", read_seq: "x" }].map(post),
    ...["out", "in-3"].map((id) => post({ user, id, own: { pinned: true } })),
    followList(tenant, { user: undefined }, new Request("http://page")),
  ]);
  assert.deepEqual(
    responses.map(({ status }) => status),
    [...Array(6).fill(400), 404, 404, 401],
  );
});

for (const seed of seeds(20)) {
  test(`under random changes and delays, each list equals a fresh one, seed ${seed}`, async (context) => {
    const [browser, choose] = [newBrowser(), seededChoice(seed)];
    const chats = await browser.chats(..."abcdefgh");
    /** @type {import("contextstore-client").OwnSelection[]} */
    const selections = [{}, { pinned: true }, { pinned: false }];
    const lists = [];
    browser.hold = async () => {
      await new Promise((done) => setTimeout(done, choose([0, 0, 5, 40])));
      return choose([0, 0, 0, 0, 0, 0, 0, 1]) ? new Response(null, { status: 502 }) : undefined;
    };
    for (const [index, own] of [...selections, ...selections].entries()) {
      const user = index < 3 ? browser.user : undefined;
      const list = new LiveList(browser.url, { own, user, fetch: browser.fetch });
      context.after(list.connect());
      lists.push({ own, list });
      for (let step = 0; step < 10; step++) {
        const [chat, { list: acting }] = [choose(chats), choose(lists)];
        const action = choose(
          /** @type {(() => Promise<unknown>)[]} */ ([
            () => chat.append({ role: "user", content: "More" }),
            () => chat.update({ metadata: { title: `${index}.${step}` } }),
            () => chat.delete(),
            () => chat.restore(),
            () => acting.updateOwn(chat.id, { pinned: choose([true, null]) }),
            async () => void acting.loadOlder().catch(() => {}),
            async () => (show(false), show(true)),
          ]),
        );
        await action().catch((error) => assert.match(error.name, /Deleted|Conflict|RouteError/));
      }
    }
    browser.hold = () => {};

    for (const { own, list } of lists) {
      const request = new Request(`http://page?own=${JSON.stringify(own)}`);
      const fresh = await (await followList(store, { user: browser.user }, request)).json();
      await until(async () => {
        await list.loadOlder().catch(() => {});
        return JSON.stringify(list.state.chats) === JSON.stringify(fresh.chats);
      });
    }
  });
}

/** @param {import("contextstore-client").Context} chat */
async function answer(chat) {
  const turn = await chat.turn({ id: randomUUID(), role: "user", content: "Well?" });
  await turn.append({ role: "assistant", content: "Yes." });
  await turn.leave();
}

/** @param {{id: string}} chat @param {string} user */
async function isUnread({ id }, user) {
  const response = await followList(store, { user }, new Request("http://page"));
  return (await response.json()).chats.find((/** @type {any} */ row) => row.id === id).unread;
}

test("the manual's sidebar pins and archives, in at most fifteen lines", async (context) => {
  const page = read("clients/typescript.md").split("## A sidebar")[1];
  const [, component] = /```tsx\n\/\/ app\/sidebar.tsx\n(.*?)```/s.exec(page) ?? [];
  assert(component.trim().split("\n").length <= 15);
  const browser = newBrowser();
  await browser.chats("a", "b", "c");
  const { code } = await transform(component, { loader: "tsx", jsx: "automatic" });
  const { GET, POST, Sidebar } = await run(
    "sidebar",
    `import { store } from "./support.mjs";
     const currentUser = () => "${browser.user}", alert = (error) => { throw error };
     ${examples(page)[0].replace(/.*@\/lib\/chat.*/, "")} ${code}`,
  );
  const realFetch = fetch;
  context.mock.method(globalThis, "fetch", (/** @type {any} */ url, /** @type {any} */ init) => {
    if (!url.startsWith("/")) return realFetch(url, init);
    return (init.method ? POST : GET)(new Request(`http://page${url}`, init));
  });
  const nav = document.createElement("div");
  const root = (await import("react-dom/client")).createRoot(nav);
  root.render((await import("react")).createElement(Sidebar));
  context.after(() => root.unmount());
  const click = (/** @type {number} */ index, detail = 1) =>
    nav
      .querySelectorAll("button")
      [index].dispatchEvent(new window.MouseEvent("click", { bubbles: true, detail }));
  await until(() => nav.textContent === "New chatcPinArchivebPinArchiveaPinArchive");

  click(4);
  await until(() => nav.textContent === "New chataUnpinArchivecPinArchivebPinArchive");
  click(3);
  await until(() => nav.textContent === "New chataUnpinArchivebPinArchive");
  click(3, 2);
  click(0);

  await until(() => nav.textContent === "New chatbPinArchiveaPinArchive");
});
