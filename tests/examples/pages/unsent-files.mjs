// An unsent question with a phone's photo, in `LivePage` and in `useLiveChat`.

import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { after, afterEach, before, test } from "node:test";

import { bundlePage, HTML } from "../../../examples/chat-nextjs/test/hooks/bundle.mjs";
import { button, DEADLINE_MS, eventually } from "../../../examples/chat-nextjs/test/page.mjs";
import { startNode, twoFreePorts } from "../../../examples/chat-nextjs/test/servers.mjs";

const PHOTO = randomBytes(5 << 20);
const FILE = { type: "file", mediaType: "image/png", filename: "view.png" };
const PARTS = [
  { ...FILE, url: `data:image/png;base64,${PHOTO.toString("base64")}` },
  { type: "text", text: "What is this?" },
];
const PLAIN = `<!doctype html><script type=module>
  import * as client from "/client.js";
  const page = new client.LivePage("/api/chats/" + location.pathname.split("/")[2]);
  page.connect();
  Object.assign(window, { client, page });
</script>`;

let servers, origin, script, profile;
const errors = [];

before(async () => {
  script = bundlePage();
  servers = await startNode();
  const [port] = await twoFreePorts();
  origin = `http://localhost:${port}`;
  const backend = ["test/hooks/backend.py", port];
  await servers.startServer("../../.venv/bin/python", backend, `${origin}/ready`);
});
afterEach(async () => {
  await profile.close();
  assert.deepEqual(errors.splice(0), []);
});
after(() => servers.stop());

/** A new user's tab. Its posts fail while `network.isDown`. */
async function visit(kind) {
  const [user, id, network] = [randomUUID(), randomUUID(), { isDown: true }];
  profile = await servers.browser.newContext();
  profile.setDefaultTimeout(DEADLINE_MS);
  profile.on("weberror", (event) => errors.push(event.error().message));
  await profile.addCookies([{ name: "guest", value: user, url: origin }]);
  const serve = (path, body, contentType) =>
    profile.route(origin + path, (route) => route.fulfill({ body, contentType }));
  await serve(`/${kind}/${id}`, kind === "hook" ? HTML : PLAIN, "text/html");
  await serve("/page.js", script, "text/javascript");
  const client = readFileSync("../../clients/python/contextstore/browser.js");
  await serve("/client.js", client, "text/javascript");
  await profile.route(`${origin}/api/chats/${id}`, (route) =>
    network.isDown && route.request().method() === "POST" ? route.abort() : route.continue(),
  );
  async function open() {
    const tab = await profile.newPage();
    const connected = tab.waitForResponse(/\?files=/);
    await tab.goto(`${origin}/${kind}/${id}`);
    await connected;
    return tab;
  }
  return { user, id, network, open, tab: await open() };
}

const pending = (tab) =>
  tab.evaluate(() =>
    window.page.state.pending.map(({ message }) => message.parts.map(({ type }) => type).join()),
  );

const countKept = (tab) =>
  tab.evaluate(async () => {
    const result = (request) =>
      new Promise((done) => (request.onsuccess = () => done(request.result)));
    const database = await result(indexedDB.open("contextstore"));
    const names = [...database.objectStoreNames];
    return names.length && result(database.transaction(names).objectStore(names[0]).count());
  });

async function sendInVain(tab) {
  await tab.evaluate((parts) => window.page.send(parts), PARTS);
  await eventually(() => countKept(tab), 1);
}

async function assertPhotoIsStored(id) {
  const read = () => servers.store.context(id).page({ format: "ai-sdk", media: "inline" });
  await eventually(() => read().then(({ messages }) => messages.length, String), 2);
  assert.ok((await read()).messages[0].parts[0].url === PARTS[0].url);
}

test("a photo survives a reload, reaches a second tab, and is sent again", async () => {
  const { id, network, open, tab } = await visit("plain");
  const second = await open();
  await sendInVain(tab);
  await eventually(() => pending(second), ["file,text"]);
  await tab.reload();
  await eventually(() => pending(tab), ["file,text"]);
  network.isDown = false;

  await tab.evaluate(() => window.page.resend(window.page.state.pending[0].message.id));

  await assertPhotoIsStored(id);
  await eventually(() => countKept(tab), 0);
  await eventually(() => pending(second), []);
});

test("useLiveChat sends the photo after a reload", async () => {
  const { id, network, tab } = await visit("hook");
  const file = { name: FILE.filename, mimeType: FILE.mediaType, buffer: PHOTO };
  await tab.getByRole("textbox").fill("What is this?");
  await tab.locator("[type=file]").setInputFiles(file);
  await eventually(() => tab.locator("output").innerText(), "error");
  await eventually(() => countKept(tab), 1);
  await tab.reload();
  network.isDown = false;

  await button(tab, "Send again").click();

  await assertPhotoIsStored(id);
  await eventually(() => countKept(tab), 0);
});

const REMOVALS = {
  discard: () => window.page.discard(window.page.state.pending[0].message.id),
  signOut: ({ user }) => window.client.signOut(user),
  forgetChat: ({ user, id }) => window.client.forgetChat(user, `/api/chats/${id}`),
  "the loss of its item": () => void (localStorage.clear(), setTimeout(() => location.reload())),
};
for (const [name, remove] of Object.entries(REMOVALS)) {
  test(`a photo is removed after ${name}`, async () => {
    const { user, id, tab } = await visit("plain");
    await sendInVain(tab);

    await tab.evaluate(remove, { user, id });

    await eventually(() => countKept(tab).catch(String), 0);
  });
}

test("a photo goes with its chat, which is deleted while no page is open", async () => {
  const { user, id, open, tab } = await visit("plain");
  const chat = servers.store.context(id, { metadata: { user } });
  await chat.append({ role: "user", content: "Hello" });
  await sendInVain(tab);
  await tab.close();
  await chat.delete({ purge: true });

  const later = await open();

  await eventually(() => countKept(later), 0);
  assert.deepEqual(await pending(later), []);
});

test("without IndexedDB, the text survives and says that the photo is lost", async () => {
  const { tab } = await visit("plain");
  await profile.addInitScript(() => delete window.indexedDB);
  await tab.reload();
  await tab.evaluate((parts) => window.page.send(parts), PARTS);

  await tab.reload();

  await eventually(() => pending(tab), ["text"]);
  assert.match(await tab.evaluate(() => window.page.state.pending[0].error), /too large to keep/);
});
