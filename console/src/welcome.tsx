/** What people see before there is any conversation. */

import { useContext, useState } from "preact/hooks";

import { key } from "./api.ts";
import { Access, useScope } from "./key.tsx";
import { announceChange } from "./polling.tsx";
import { loadSamples, SAMPLES } from "./samples.ts";

export function Welcome() {
  const [error, setError] = useState("");
  const [isLoading, setLoading] = useState(false);
  const prefix = useContext(Access)?.prefix ?? "";
  const mayWrite = useScope("write");
  const load = async () => {
    setLoading(true);
    setError("");
    try {
      await loadSamples(prefix);
      announceChange();
      location.hash = `#/${prefix}${SAMPLES[0]!.id}`;
    } catch (error) {
      setError((error as Error).message);
    }
    setLoading(false);
  };
  return (
    <main class="welcome">
      <h1>Your app's conversations, and what the model saw of them</h1>
      <p>
        Context Store keeps every message. But a model can read only so much at once, so your app
        sends it the <dfn>window</dfn>: the part of the conversation that fits. Here you see both
        side by side, and why the model does not get a message.
      </p>
      {mayWrite && (
        <p>
          <button class="main" disabled={isLoading} onClick={load}>
            {isLoading ? "Loading…" : "Load two sample conversations"}
          </button>
        </p>
      )}
      {error && <p role="alert">{error}</p>}
      <h2>{mayWrite ? "Or save" : "Save"} your own</h2>
      <Commands prefix={prefix} />
    </main>
  );
}

function Commands({ prefix }: { prefix: string }) {
  const url = `${location.origin}/v1/contexts/${prefix}hello`;
  const access = key.get() ? " \\\n  -H 'Authorization: Bearer cs_…'" : "";
  const message = `{"message": {"role": "user", "content": "Where is my order?"}}`;
  const commands = [
    ["Save a message", `curl '${url}/messages?create=true'${access} \\\n  --json '${message}'`],
    ["Read the window, as OpenAI takes it", `curl '${url}/context?format=openai'${access}`],
    [
      "Follow the conversation",
      `curl -N '${url}/stream'${access} \\\n  -H 'Accept: text/event-stream'`,
    ],
  ];
  return (
    <ol>
      {commands.map(([title, command]) => (
        <li key={title}>
          {title}
          <pre tabIndex={0}>{command}</pre>
        </li>
      ))}
    </ol>
  );
}
