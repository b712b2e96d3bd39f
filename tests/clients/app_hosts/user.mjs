// A user of the app at APP_URL, with the real clients of a browser.

import { until } from "../../../clients/typescript/test/browser.mjs";
import { randomUUID } from "node:crypto";

import { LiveList, LivePage } from "../../../clients/typescript/dist/esm/frameworks/browser.js";
import { outline, Page } from "../../../clients/typescript/test/pages.mjs";

export { until };

/** @param context - The test, at whose end the user's tabs close. */
export function newUser(context) {
  const home = `${process.env.APP_URL}/${randomUUID()}`;
  return {
    home,
    newChat: (route = "chats") => new Chat(context, `${home}/${route}`),
    async openList() {
      const list = new LiveList(`${home}/chats`);
      context.after(list.connect());
      await until(() => !list.state.isLoading);
      return list;
    },
  };
}

class Chat {
  id = randomUUID();

  constructor(context, route) {
    this.context = context;
    this.url = `${route}/${this.id}`;
  }

  post(body, { path = "", signal } = {}) {
    return fetch(this.url + path, { method: "POST", body: JSON.stringify(body), signal });
  }

  /** Post a question without a page. */
  ask(text, options) {
    const message = { id: randomUUID(), role: "user", parts: [{ type: "text", text }] };
    return this.post({ message }, options);
  }

  /** A tab with `useChat`, which reads the answer's stream. */
  openAskingTab() {
    return new Page((body) => (body ? this.post(body) : fetch(`${this.url}/stream`)));
  }

  /** A tab that reads the chat's events. */
  async openFollowingTab() {
    const page = new LivePage(this.url);
    this.context.after(page.connect());
    await until(() => page.state.isCurrent);
    return page;
  }
}

/** Wait until each of these tabs ends with a message that has these parts. */
export async function allShow(tabs, ...parts) {
  const last = (tab) => (tab instanceof LivePage ? tab.state : tab).messages.at(-1);
  const shown = () => tabs.map((tab) => outline(last(tab) ?? { parts: [] }).join(" | "));
  await until(() => shown().every((text) => text === parts.join(" | "))).catch(() => {
    throw new Error(`The tabs show ${JSON.stringify(shown())}, and not ${parts.join(" | ")}`);
  });
}
