// Draws one message. Its parts have the same shape, whichever provider has written them.

// A picture in an answer would make the browser call any address that the model chooses.
const markdown = markdownit({ linkify: true }).disable("image");

const ENDINGS = { stopped: "Stopped", length: "The answer has reached its length limit." };
const STATES = {
  "input-available": "Running",
  "approval-requested": "Needs your approval",
  "output-available": "Done",
  "output-error": "Failed",
  "output-denied": "Denied",
};

export function element(name, properties, ...children) {
  const made = Object.assign(document.createElement(name), properties);
  made.append(...children.filter(Boolean));
  return made;
}

const action = (label, onclick, more) =>
  element("button", { className: "quiet", onclick, ...more }, label);

export const textOf = ({ parts }) =>
  parts.map((part) => (part.type === "text" ? part.text : "")).join("");

/** `actions` has a function for each button: edit, resend, discard, again, decide, showVariant. */
export function drawMessage(message, actions) {
  const { role, parts, metadata } = message;
  const view = element("article", { className: role, ariaBusy: Boolean(metadata.unfinished) });
  if (role === "user") view.append(element("p", { className: "text" }, textOf(message)));
  else view.append(...parts.map((part) => drawPart(message, part, actions)).filter(Boolean));
  const sources = parts.filter(({ type, url }) => type === "source-url" && /^https?:/.test(url));
  if (sources.length)
    view.append(element("p", { className: "sources" }, ...sources.map(drawSource)));
  if (!metadata.unfinished) view.append(drawFooter(message, actions));
  return view;
}

function drawPart(message, part, actions) {
  if (part.type === "text" && part.text)
    return element("div", { className: "text", innerHTML: markdown.render(part.text) });
  if (part.type === "reasoning" && part.text) {
    const open = part.state === "streaming";
    const summary = element("summary", {}, open ? "Thinking" : "Reasoning");
    return element("details", { className: "reasoning", open }, summary, part.text);
  }
  if (part.type === "file" && part.mediaType.startsWith("image/"))
    return element("img", { src: part.url, alt: part.filename ?? "A picture" });
  return part.toolCallId && drawCall(message, part, actions);
}

function drawCall(message, part, actions) {
  const { type, toolName = type.slice("tool-".length), state, input, output, errorText } = part;
  const result = errorText ?? (typeof output === "string" ? output : JSON.stringify(output));
  const values = Object.values(input ?? {}).map((each) => JSON.stringify(each));
  const decide = (label, approved) =>
    element(
      "button",
      {
        className: approved ? "primary" : "",
        onclick: () => actions.decide(message, part, approved),
      },
      label,
    );
  return element(
    "div",
    { className: `call ${state}` },
    element("code", {}, `${toolName}(${values.join(", ")})`),
    element("span", { className: "note" }, STATES[state]),
    result && element("p", { className: "note" }, result),
    state === "approval-requested" &&
      element("p", {}, decide("Approve", true), decide("Deny", false)),
  );
}

function drawSource({ url, title }, index) {
  const link = { href: url, target: "_blank", rel: "noreferrer" };
  return element("a", link, `${index + 1} · ${title ?? url}`);
}

function drawFooter(message, actions) {
  const { stored, ending, error } = message.metadata;
  const footer = element("p", { className: "note actions" });
  if (!stored) {
    const discard = action("Discard", () => actions.discard(message));
    if (message.isRefused)
      footer.append(problem("Not sent."), action("Send again", actions.resend), discard);
    return footer;
  }
  if (error) footer.append(problem(error));
  if (ENDINGS[ending]) footer.append(element("em", {}, ENDINGS[ending]));
  if (stored.siblings) footer.append(drawVariants(stored, actions));
  if (message.role === "user") footer.append(action("Edit", () => actions.edit(message)));
  else footer.append(action(error ? "Retry" : "Regenerate", () => actions.again(message)));
  return footer;
}

const problem = (text) => element("span", { className: "problem" }, text);

function drawVariants({ seq, siblings }, actions) {
  const index = siblings.indexOf(seq);
  const step = (label, ariaLabel, other) =>
    action(label, () => actions.showVariant(other), { ariaLabel, disabled: !other });
  return element(
    "span",
    { className: "variants" },
    step("‹", "Previous variant", siblings[index - 1]),
    `${index + 1} of ${siblings.length}`,
    step("›", "Next variant", siblings[index + 1]),
  );
}
