"""What people do in the example chat, in Chromium. Arguments: the chat's URL, the browser's path,
and a folder for screenshots."""

import re
import sys
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

URL, CHROMIUM, PICTURES = sys.argv[1:]
WHOLE = re.compile(r"^You asked: “[^”]+” I am a fake model, .* ask where the order A-17 is\.$")
SCREENS = {
    "wide": {"viewport": {"width": 1100, "height": 680}},
    "narrow": {"viewport": {"width": 375, "height": 680}, "color_scheme": "dark"},
}
errors: list[Exception] = []


class Visitor:
    """One browser with its cookies."""

    def __init__(self, browser: Browser, screen: str) -> None:
        self.screen = screen
        self._context = browser.new_context(**SCREENS[screen])
        self._context.on("weberror", lambda event: errors.append(event.error))

    def open(self, url: str) -> Page:
        page = self._context.new_page()
        page.goto(url)
        return page

    def look(self, page: Page, name: str) -> None:
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        page.screenshot(path=Path(PICTURES, f"{self.screen}-{name}.png"))

    def show_chats(self, page: Page) -> None:
        if self.screen == "narrow":
            press(page, "Chats")


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.click()


def sign_in(page: Page, name: str) -> None:
    page.get_by_label("Name").fill(name)
    press(page, "Sign in")
    expect(page.locator("#user")).to_have_text(name)


def send(page: Page, text: str) -> None:
    page.get_by_label("Message").fill(text)
    press(page, "Send")
    expect(page.locator(".user .text").last).to_have_text(text)


def answer(page: Page) -> Locator:
    return page.locator("article:last-child.assistant .text")


def wait_for_end(page: Page, text: str | re.Pattern[str] = WHOLE) -> None:
    expect(answer(page)).to_have_text(text)
    expect(page.locator("article:last-child")).to_contain_text("Regenerate")
    expect(page.locator("#stop")).to_be_hidden()


def travel(visitor: Visitor) -> None:
    page = visitor.open(URL)
    visitor.look(page, "login")
    sign_in(page, f"Zoë {visitor.screen}")
    visitor.look(page, "empty")

    # A reload and a second tab in the middle of an answer. Text is never taken for HTML.
    send(page, "<b>🥶</b>")
    expect(answer(page)).to_contain_text("You asked")
    page.reload()
    second = visitor.open(first_chat := page.url)
    for tab in page, second:
        wait_for_end(tab)

    # An edit appears in the other tab too.
    press(page, "Edit")
    visitor.look(page, "edit")
    send(page, "What can I try here?")
    for tab in page, second:
        wait_for_end(tab)
        expect(tab.locator(".user .text")).to_have_text(["What can I try here?"])
    second.close()

    # A new chat with a tool. A request whose response is lost is sent again.
    page.get_by_role("link", name="New chat").first.click()
    expect(page.locator("article")).to_have_count(0)
    page.route("**/questions/*", lambda route: route.fetch() and route.abort(), times=1)
    page.get_by_label("Message").fill("Where is my order A-17?")
    press(page, "Send")
    expect(page.get_by_role("alert")).to_contain_text("try again")
    visitor.look(page, "error")
    press(page, "Send")
    wait_for_end(page, "Good news: A-17 arrives tomorrow.")
    expect(page.locator("article")).to_have_count(4)

    # A stop keeps the words so far, also after a reload. Another answer then replaces them.
    send(page, "Thanks! What else can you do?")
    expect(answer(page)).to_contain_text("I am a fake")
    press(page, "Stop")
    expect(page.get_by_text("Stopped", exact=True)).to_be_visible()
    page.reload()
    wait_for_end(page, re.compile("^You asked: .* I am a fake(?!.*A-17)"))
    visitor.look(page, "stopped")
    press(page, "Regenerate")
    expect(page.locator("#stop")).to_be_visible()
    visitor.look(page, "answering")
    wait_for_end(page)
    expect(page.locator("article")).to_have_count(6)

    # The list has the newest chat first.
    visitor.show_chats(page)
    expect(page.locator("nav a")).to_have_count(2)
    expect(page.locator("nav a").first).to_have_text("Where is my order A-17?")
    visitor.look(page, "chats")
    page.locator("nav a").last.click()
    expect(page.locator(".user .text")).to_have_text(["What can I try here?"])

    # Another user can neither see nor change it.
    visitor.show_chats(page)
    press(page, "Sign out")
    sign_in(page, "Bob")
    page.goto(first_chat)
    expect(page.get_by_role("alert")).to_have_text("This chat cannot be opened.")
    expect(page.locator("nav a, article")).to_have_count(0)
    path = first_chat.replace("#", "chats/")
    assert page.request.put(f"{path}/questions/q", data={"text": "Hi"}).status == 404
    assert page.request.post(f"{path}/stop").status == 404
    page.context.close()


expect.set_options(timeout=30_000)
with (
    sync_playwright() as playwright,
    playwright.chromium.launch(executable_path=CHROMIUM) as browser,
):
    for screen in SCREENS:
        travel(Visitor(browser, screen))
assert not errors, errors
