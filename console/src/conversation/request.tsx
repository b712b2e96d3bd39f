/** The window as the body of a request, exactly as the node gives it to an app. */

import { useState } from "preact/hooks";

import { type Format, parseWindow } from "../../../clients/typescript/src/window.js";
import { type ContextResponse, getRequest, type Moment, type WindowResponse } from "../api.ts";
import { DialogButton, useAction } from "../dialog.tsx";
import { Failure, usePolled } from "../polling.tsx";
import { number } from "../words.ts";

const FORMATS: Record<Format, string> = {
  openai: "OpenAI",
  "openai-responses": "OpenAI Responses",
  anthropic: "Anthropic",
  gemini: "Gemini",
  bedrock: "Bedrock",
  "ai-sdk-model": "AI SDK",
  "ai-sdk": "AI SDK, as UI messages",
  langchain: "LangChain",
  parts: "Context Store",
};
/** Files make a request too long for a page. */
const SHOWN_CHARS_MAX = 500_000;
/** The request is also read again whenever the conversation changes. */
const REFRESH_MS = 60_000;

interface Props {
  context: ContextResponse;
  moment: Moment;
  window: WindowResponse;
}

export function RequestButton(props: Props) {
  const { answer, version } = props.moment;
  const which = answer
    ? ` for answer #${number(answer)}`
    : version
      ? ` at version ${number(version)}`
      : "";
  return (
    <DialogButton label="Request" title={`The request${which}`}>
      {() => <Request {...props} />}
    </DialogButton>
  );
}

function Request({ context: { id, revision }, moment, window }: Props) {
  const [chosen, setFormat] = useState<Format>();
  const ofApp = window.sent?.format as Format | undefined;
  const format = chosen ?? ofApp ?? "openai";
  const read = async () => {
    const body = await getRequest(id, moment, format);
    // The AI SDK's schemas are objects with functions, so these stay plain JSON Schema.
    const tools = format.startsWith("ai-sdk") && { tools: body.tools };
    return JSON.stringify({ ...parseWindow(format, body).request, ...tools }, null, 2);
  };
  const polled = usePolled(read, [revision, moment, format], REFRESH_MS);
  const text = polled.isCurrent ? polled.value : undefined;
  const [copied, setCopied] = useState<string>();
  const { alert, run } = useAction();
  const copy = run(() => toClipboard(text!).then(() => setCopied(text)));
  return (
    <>
      <form class="fields" onSubmit={copy}>
        <label>
          Format
          <select
            value={format}
            onChange={(event) => setFormat(event.currentTarget.value as Format)}
          >
            {Object.entries(FORMATS).map(([value, name]) => (
              <option key={value} value={value}>
                {name}
                {value === ofApp && " (as your app read it)"}
              </option>
            ))}
          </select>
        </label>
        <button disabled={!text}>Copy</button>
        <span role="status">{text && copied === text && "Copied"}</span>
      </form>
      {alert}
      <Failure of={polled} />
      <p class="quiet">
        This is what the store gives your app, which may add to it.{" "}
        {window.sent && window.warnings?.join(" ")}
      </p>
      <pre class="request" tabIndex={0} aria-busy={!polled.isCurrent}>
        {polled.value?.slice(0, SHOWN_CHARS_MAX)}
      </pre>
      {text && text.length > SHOWN_CHARS_MAX && (
        <p class="quiet">This is only its beginning. A copy has all of it.</p>
      )}
    </>
  );
}

async function toClipboard(text: string): Promise<void> {
  // Browsers have it only on localhost and over HTTPS.
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const field = document.createElement("textarea");
  field.value = text;
  document.querySelector("dialog[open]")!.append(field); // Nothing outside it can be selected.
  field.select();
  const isDone = document.execCommand("copy");
  field.remove();
  if (!isDone) throw new Error("The browser does not allow it.");
}
