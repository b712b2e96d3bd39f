// What people do on a page, and what they may meet there.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");

/** Save pictures for desktop and phone, light and dark, if SCREENSHOTS names a folder. */
export async function picture(page, name) {
  const folder = process.env.SCREENSHOTS;
  if (!folder) return;
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    for (const width of [390, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      await page.screenshot({ path: `${folder}/${name}-${width}-${colorScheme}.png` });
    }
  }
}

export async function enterKey(page, key) {
  await page.getByLabel("API key").waitFor();
  await page.keyboard.type(key);
  await page.keyboard.press("Enter");
}

/** Press a key until it reaches an element. */
export async function reach(page, target, key = "Tab") {
  for (let steps = 0; steps < 60; steps++) {
    if (await target.evaluate((element) => element === document.activeElement)) return;
    await page.keyboard.press(key);
  }
  assert.fail(`${key} does not reach ${target}`);
}

/** Find a conversation by keyboard, and open it. */
export async function find(page, words) {
  await page.locator(".list li").nth(1).waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type(words);
  await page.locator(".list li:only-child").waitFor(); // The first letters may match nothing.
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await page.locator(".scroll:focus").waitFor();
}

/** Wait until an element has been scrolled into view. */
export const isOnScreen = async (target) =>
  target.page().waitForFunction(
    (element) => {
      const { top } = element.getBoundingClientRect();
      return top > 100 && top < innerHeight;
    },
    await target.elementHandle(),
  );

/** Problems that keep people from using the page with a screen reader or a keyboard. */
export async function barriers(page) {
  // As an extension does it, because the page's policy refuses other scripts.
  const session = await page.context().newCDPSession(page);
  await session.send("Runtime.evaluate", { expression: AXE });
  const { result } = await session.send("Runtime.evaluate", {
    expression: `axe.run({ resultTypes: ["violations"] }).then(({violations}) => JSON.stringify(violations
      .filter(({impact}) => ["serious", "critical"].includes(impact))
      .map(({id, nodes}) => id + ": " + nodes.map((each) => each.html + each.failureSummary))))`,
    awaitPromise: true,
    returnByValue: true,
  });
  return JSON.parse(result.value);
}

/** Tell a page that its tab is in front, or behind another one. */
export const show = (page, isVisible) =>
  page.evaluate((isVisible) => {
    Object.defineProperty(document, "hidden", { configurable: true, value: !isVisible });
    document.dispatchEvent(new Event("visibilitychange"));
  }, isVisible);

/**
 * Double-click as a person does. The page has time to change between the two clicks, and the second
 * reaches whatever is under the pointer by then.
 */
export async function doubleClick(target, pauseMs = 250) {
  const { mouse } = target.page();
  await target.click({ trial: true });
  await target.hover();
  for (const clickCount of [1, 2]) {
    await mouse.down({ clickCount });
    await mouse.up({ clickCount });
    if (clickCount === 1) await target.page().waitForTimeout(pauseMs);
  }
}

/** Press Enter twice in a field or on a button. The second goes to whatever has the focus then. */
export async function enterTwice(target, pauseMs = 250) {
  await target.click({ trial: true });
  await target.press("Enter");
  await target.page().waitForTimeout(pauseMs);
  await target.page().keyboard.press("Enter");
}
