/** Two conversations that show the default window. Their budgets are tiny, so that it has work to do. */

import { call, getContext } from "./api.ts";

interface Message {
  role: string;
  content?: string;
  parts?: object[];
}

interface Sample {
  id: string;
  settings: object;
  messages: Message[];
  /** A summary that the app writes in place of some messages. */
  summary?: { covers: [number, number]; text: string };
}

const user = (content: string) => ({ role: "user", content });
const assistant = (content: string) => ({ role: "assistant", content });

/** A tool call of the agent with its result. */
function step(name: string, input: object, output: string): Message[] {
  const id = `${name}-${JSON.stringify(input).length}-${output.length}`;
  return [
    { role: "assistant", parts: [{ type: "tool_call", tool_call_id: id, name, input }] },
    { role: "tool", parts: [{ type: "tool_result", tool_call_id: id, output }] },
  ];
}

const LOG = Array.from(
  { length: 30 },
  (_, index) => `12:${String(index + 10)} worker ${index % 4} sent invoice ${4100 + index * 7}`,
).join("\n");
const SOURCE = Array.from(
  { length: 16 },
  (_, index) => `def send_${index}(invoice):\n    queue.put(invoice, retries=${index % 3})`,
).join("\n\n");

export const SAMPLES: Sample[] = [
  {
    id: "sample-trip",
    settings: {
      token_budget: 300,
      metadata: { title: "A trip to Lisbon", user: "ana" },
    },
    messages: [
      { role: "system", content: "You help travellers. Be brief and friendly." },
      user("Hi! I fly to Lisbon on 3 May. My booking number is **LX-4471**."),
      assistant("Thank you, Ana. I have noted booking **LX-4471** for 3 May. How can I help?"),
      user("How do I get from the airport to Alfama?"),
      assistant(
        "Two good ways:\n\n1. **Metro**: red line to *Alameda*, then green to *Rossio*. About 35 minutes.\n2. **Taxi**: 15 to 20 minutes, around €15.\n\nWith heavy bags I would take the taxi, as Alfama is steep.",
      ),
      user("And where can we eat well without a reservation?"),
      assistant(
        "Try the small *tascas* around Rua dos Remédios. There is a grill house for sardines, a wine bar for cheese and ham, and a family kitchen for cod with eggs. Most of them take only cash. Come before 19:30 and you rarely wait.",
      ),
      user("We have one rainy day. What would you do?"),
      assistant(
        "The tile museum in the morning: it is calm, and in an old convent. Then lunch in its courtyard café. In the afternoon the Gulbenkian collection, which is small enough for two hours. Both are easy to reach by bus.",
      ),
      user("Is Sintra worth a whole day?"),
      assistant(
        "Yes. Take the train at about 8:30 from Rossio, see Pena Palace first, and walk down through the Moorish Castle. Buy the palace ticket the day before, because the first hours sell out.",
      ),
      user("Good. What was my booking number again? I need it for the check-in."),
      assistant("It is **LX-4471**, for your flight on 3 May. Have a good trip!"),
    ],
  },
  {
    id: "sample-agent",
    settings: {
      token_budget: 900,
      metadata: { title: "An agent looks for a bug", user: "ben" },
    },
    messages: [
      { role: "system", content: "You are a careful engineer. Look before you change anything." },
      user("Some customers get their invoice twice. Please find out why."),
      assistant("I will look at the log of the workers first."),
      ...step("read_log", { service: "invoices", lines: 30 }, LOG),
      assistant(
        "No invoice is sent twice by the same worker. I will read the code that sends them.",
      ),
      ...step("read_file", { path: "billing/send.py" }, SOURCE),
      ...step("search", { text: "retries=" }, SOURCE.slice(0, 500)),
      assistant(
        "**Found it.** `queue.put` tries again after a timeout, but the first attempt may have succeeded:\n\n```python\nqueue.put(invoice, retries=2)\n```\n\nThe message has no id, so the queue cannot tell that it is the same one.",
      ),
      user("Great. What do you suggest?"),
      assistant(
        "Give each message the number of its invoice as id. Then a repeated one is ignored.",
      ),
    ],
    summary: {
      covers: [2, 5],
      text: "The user reports that invoices are sent twice. The log shows no worker that repeats one.",
    },
  },
];

/** Save the samples, message by message, as an app would. */
export async function loadSamples(prefix: string): Promise<void> {
  for (const { id, settings, messages, summary } of [...SAMPLES].reverse()) {
    const path = `/contexts/${prefix}${id}`;
    let { version } = await call<{ version: number }>("PUT", path, { body: settings });
    for (const [index, message] of messages.entries()) {
      const answered = message.role === "assistant" ? { window_version: version } : {};
      const usage = message.role === "assistant" ? await usageOf(prefix + id, message) : undefined;
      const body = { message: { id: `${index}`, ...message, usage }, ...answered };
      ({ version } = await call<{ version: number }>("POST", `${path}/messages`, { body }));
    }
    if (summary) {
      const replacement = [{ role: "user", content: summary.text }];
      const body = { covers: summary.covers, replacement };
      await call("POST", `${path}/compact`, { body });
    }
  }
}

/** What a provider would have billed for an answer. The model's name sets it apart from real usage. */
async function usageOf(id: string, { content, parts }: Message) {
  const output_tokens = Math.ceil((content ?? JSON.stringify(parts)).length / 4);
  return { model: "sample", input_tokens: (await getContext(id)).used_tokens, output_tokens };
}
