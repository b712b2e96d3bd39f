/** Markdown as DOM nodes. Nothing in them runs or is fetched. */

import createPurify from "dompurify";
import { Marked } from "marked";

const escape = (text: string) => text.replace(/[&<>"]/g, (sign) => `&#${sign.charCodeAt(0)};`);

const marked = new Marked({
  gfm: true,
  breaks: true,
  // Neither a line like `[note]: text` nor the stars of `2*3*4` may vanish. `false` means "as usual".
  tokenizer: {
    def: () => undefined,
    emStrong: (text, _masked, before = "") =>
      /\w/.test(before) && /^\*\*?\w/.test(text) ? undefined : false,
  },
  renderer: {
    html: ({ text }) => escape(text),
    // A picture from elsewhere would tell its server who reads this.
    image: ({ href, text }) => `<a href="${escape(href)}">${escape(text || "Picture")}</a>`,
    checkbox: ({ checked }) => (checked ? "☑ " : "☐ "),
  },
});

const purify = createPurify(window);
purify.addHook("afterSanitizeAttributes", (node) => {
  if (node.tagName !== "A") return;
  node.setAttribute("target", "_blank");
  node.setAttribute("rel", "noopener noreferrer nofollow");
});

/** Texts without these signs are shown as they are, because a parser takes time. */
const MARKS = /[*_`#[\]<>|&~\\]|^[ \t]*([-+=]|\d+[.)])|^( {4}|\t)|\w[:@.]\w|\n/m;

export function rendered(text: string): Node {
  if (!MARKS.test(text)) return plain(text);
  let html: string;
  try {
    html = marked.parse(text, { async: false });
  } catch {
    return plain(text); // It is nested too deeply.
  }
  return purify.sanitize(html, {
    ALLOWED_TAGS:
      "a b blockquote br code del em h1 h2 h3 h4 h5 h6 hr i li ol p pre strong table tbody td th thead tr ul".split(
        " ",
      ),
    ALLOWED_ATTR: ["href", "start", "align"],
    ALLOWED_URI_REGEXP: /^(https?|mailto):/i,
    RETURN_DOM_FRAGMENT: true,
  })!;
}

function plain(text: string): Node {
  const paragraph = document.createElement("p");
  paragraph.textContent = text;
  return paragraph;
}
