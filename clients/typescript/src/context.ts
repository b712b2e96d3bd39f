/** `Context`, which reads and writes one conversation, and the options of its methods. */

import { TERMS } from "./accounts.js";
import type {
  AppendResponse,
  ContextResponse,
  ErasedResponse,
  Message,
  MessageMetadataResponse,
  MessagesResponse,
  PolicyPreviewResponse,
  RewriteResponse,
  StopResponse,
  TicketResponse,
  TurnResponse,
  VersionResponse,
  WindowResponse,
} from "./api.js";
import type { ChatRow, OwnPatch } from "./chat-rows.js";
import { download } from "./downloads.js";
import { fitsPath } from "./context-ids.js";
import { Conflict, type ContextStoreError, NotFound, WindowNotRead } from "./errors.js";
import { newKey, read, type Received, type Request, type RequestOptions } from "./exchange.js";
import { follow, FOLLOW_OPTIONS, type FollowOptions } from "./following.js";
import { encode, extractMessages, withBytes } from "./messages.js";
import { checkOptions } from "./options.js";
import { type SearchResults, searchQuery, toResults } from "./search.js";
import { hashIfLarge, toApiFields, type Settings, warnOnce } from "./settings.js";
import type { Shared } from "./shared.js";
import type { Step, WindowRead } from "./turn-calls.js";
import { Turn, type TurnOptions } from "./turn.js";
import { type Checked, requiredUserId, type UserId } from "./users.js";
import {
  type Format,
  type Formatted,
  type Window,
  type WindowOptions,
  parseWindow,
} from "./window.js";

/** Number of messages that `history` reads at once. */
const PAGE = 500;

/** The options of `Context.append`. */
export interface AppendOptions {
  /** The window that the model was given. Claude's thinking is valid only for that window. */
  window?: { version: number; incarnation?: string };
  /** The format of the messages. By default it is detected from their shape. */
  format?: Format;
  /** The version that the window must have. Throws `Conflict` if it has another one. */
  ifVersion?: number;
  /** The last seq that the context must have. Throws `Conflict` if it has another one. */
  ifSeq?: number;
  /** An idempotency key. Calls with the same key take effect once. */
  key?: string;
  /** The size of the message in tokens, to use instead of the server's count. */
  tokenCount?: number;
  /** The seq or id of the message to append after, or 0 for none. That branch becomes active. */
  parent?: number | string;
  /** The seq or id of a message to replace on a new branch, as when a question is edited. */
  replaces?: number | string;
  /**
   * Whether to bring back earlier messages that match the question. By default the policy decides.
   */
  recall?: boolean;
  /**
   * Whether to create a missing context. By default true, except for a model's answer to a window:
   * a chat that is erased while the model writes must stay erased.
   */
  create?: boolean;
}

const APPEND_OPTIONS = [
  "window",
  "format",
  "ifVersion",
  "ifSeq",
  "key",
  "tokenCount",
  "parent",
  "replaces",
  "recall",
  "create",
] as const;

/** Selects a branch. Give one of `head`, `before` and `through`, as a seq or a message id. */
export interface BranchOptions {
  /** The branch ends at this message. */
  head?: number | string;
  /** The branch ends at the parent of this message. */
  before?: number | string;
  /** The branch ends at this message's newest descendant. Use it with a page's `siblings`. */
  through?: number | string;
  /** The last seq that the context must have. Throws `Conflict` if it has another one. */
  ifSeq?: number;
}

/** The options of `append`, plus the options for the window that `step` returns. */
export type StepOptions = AppendOptions & Omit<WindowOptions, "ifVersion" | "atVersion" | "forSeq">;

/** The options that `step` shares with `window`. */
const READ_OPTIONS = [
  "model",
  "modelFamily",
  "budget",
  "explain",
  "segments",
  "cacheMarks",
] as const;

/** The options of `Context.compact`. */
export interface CompactOptions {
  /** The first and the last seq of the messages that are replaced. */
  covers?: [number, number];
  /** Replace everything up to this seq. */
  throughSeq?: number;
  /** The version that the window must have. */
  ifVersion?: number;
  /** Replace stored system messages too. For a new system prompt, `update` the `instructions`. */
  replaceSystem?: boolean;
  /** An idempotency key. Calls with the same key take effect once. */
  key?: string;
}

export interface PageOptions<F extends Format = "parts"> {
  /** Read the messages just before this seq. */
  beforeSeq?: number;
  /** Read the messages just after this seq; 0 starts at the beginning. */
  afterSeq?: number;
  /** Maximum number of messages, 1 to 1,000; by default 50. */
  limit?: number;
  /**
   * `visible` leaves out the messages that are hidden from the model. `all` gives the messages of
   * all branches, in the order of their seq.
   */
  branch?: "active" | "visible" | "all";
  /** By default `parts`: a message has `seq`, `role`, `parts` and `metadata`. */
  format?: F;
  /** `reference` gives the paths of files instead of their contents; `append` accepts them. */
  media?: "inline" | "reference";
  /**
   * The id of another context whose visible messages to read; needs `afterSeq` or `beforeSeq`. The
   * page is empty unless that context is in the policy's recall `scope`, so a model may safely
   * choose it.
   */
  otherContext?: string;
  /** With false, leave out what no page shows: system messages, and the notes of your staff. */
  internal?: boolean;
}

/** Messages in chronological order. `previous` and `next` lead to the neighbouring pages. */
export type Page<F extends Format = "parts"> = Omit<MessagesResponse, "messages"> & {
  messages: Formatted<F>[];
  /**
   * The seq of each of `messages`. In the format of another SDK, a stored message may become
   * several with the same seq, and several may become one with the seq of the first.
   */
  seqs: number[];
  /** By seq, the metadata of the messages that have any. */
  metadata: Record<number, Record<string, unknown>>;
  /** By seq, when each message was written, in ISO 8601. */
  times: Record<number, string>;
  /** The seqs of the erased messages. In an SDK's format, `messages` leaves them out. */
  erased: number[];
  /** The seqs of the messages that are hidden from the model, or cleared. */
  hidden: number[];
};

/**
 * One conversation, made by `Store.context`.
 *
 *     const window = await chat.step("openai", { role: "user", content: "Where is my order?" });
 *     const answer = await openai.chat.completions.create({ model, ...window.request });
 *     await chat.append(answer, { window });
 *
 * A seq is the position of a message in the history, from 1. A version counts the changes of the
 * window. Writes to a deleted context throw `Deleted`.
 */
export class Context {
  /** @internal */
  readonly path: string;
  private settings: Record<string, unknown>;
  /**
   * @internal Shared with the copies that turns use. `hasExisted` says that this object has returned
   * a window or appended, so that a missing chat was erased. An answer or a summary goes only to the
   * incarnation `askedIn`, that of the last question or window, and a title to the one `described`.
   * `awaitsAnswer` says that nothing was appended since a window was read outside a turn.
   */
  seen: {
    hasExisted?: boolean;
    awaitsAnswer?: boolean;
    askedIn?: string;
    described?: string;
    hash?: string;
  } = {};
  /** @internal The context that all requests are for. After its purge, anybody may take its id. */
  incarnation: string | undefined;
  private withinMs: number | undefined;

  /** @internal */
  constructor(
    /** @internal */
    readonly shared: Shared,
    readonly id: string,
    settings: Settings,
  ) {
    if (!fitsPath(id)) {
      throw new TypeError(`The id of a context is a text such as "chat-42", not ${String(id)}.`);
    }
    this.path = `/v1/contexts/${encodeURIComponent(shared.prefix + id)}`;
    this.settings = toApiFields(settings);
  }

  /**
   * Append messages, all or none (`POST /contexts/{id}/messages`).
   *
   *     await chat.append({ id: "m-7", role: "user", content: "And the bill?" });
   *
   * @param messages - In the shape of any SDK: one message, a list, or a whole response. A
   *   message with an `id` is never appended twice.
   * @returns The `seq` of the last message, and the new `version`.
   * @throws `Conflict` if a condition fails, or an id or the key was used for other content.
   * @throws `NotFound` if the messages are an answer, and their context was purged.
   * @throws `TooLarge` if a message or the batch exceeds a limit of the server.
   * @throws `TypeError` for something that is not a message, and for an unknown option.
   */
  async append(messages: object, options: AppendOptions = {}): Promise<AppendResponse> {
    refuseMessageAsOptions(options);
    checkOptions(options, APPEND_OPTIONS);
    return this.post(messages, options);
  }

  /**
   * `append` and then `window`, in one request (`POST /contexts/{id}/messages`).
   *
   *     window = await chat.step("openai", [answer, ...results], { window });
   *
   * @param format - The format of the window. `options.format` is the format of the messages.
   * @returns The window, with the result of the append in `appended`.
   * @throws `WindowNotRead` if the messages are appended but there is no window, and the errors of
   *   `append`.
   */
  async step<F extends Format>(
    format: F,
    messages: object,
    options: StepOptions = {},
  ): Promise<Window<F> & { appended: AppendResponse }> {
    refuseMessageAsOptions(options);
    checkOptions(options, [...APPEND_OPTIONS, ...READ_OPTIONS]);
    const { model, modelFamily, budget, explain, segments, cacheMarks, ...others } = options;
    const wanted = { model, modelFamily, budget, explain, segments, cacheMarks };
    const { fields, key, held } = this.prepareRead(format, wanted);
    const asked = { ...fields, explain, base: held?.base };
    const { window: patch, ...appended } = await this.post(messages, others, asked);
    const window = patch
      ? this.warned(toWindow(format, this.shared.windows.complete(key, held, patch)))
      : await this.window(format, wanted).catch((error: ContextStoreError) => {
          throw new WindowNotRead(appended, error);
        });
    return { ...window, appended };
  }

  /** @internal Begin a turn or write to one. `wanted` asks for the window in the response. */
  async postTurn(path: string, request: RequestOptions, wanted?: WindowRead): Promise<Step> {
    if (!wanted) return read(this.bind(await this.postWithSettings(path, request, false)));
    const { fields, key, held } = this.prepareRead(wanted.format, wanted);
    const body = { ...request.body, window: { ...fields, base: held?.base } };
    const response = this.bind(await this.postWithSettings(path, { ...request, body }, true));
    const { window: patch, ...step } = read<TurnResponse>(response);
    const whole = patch && this.shared.windows.complete(key, held, patch);
    return { ...step, window: whole && this.warned(toWindow(wanted.format, whole)) };
  }

  /** @internal A copy for work that belongs to this handle's last question or window. */
  forAnswer(): Context {
    const incarnation = this.incarnation ?? this.seen.askedIn;
    return Object.assign(Object.create(this), { incarnation });
  }

  /** Keep a turn's copy of a handle in the context where the turn has begun. */
  private bind(response: Received): Received {
    this.incarnation ??= incarnationOf(response);
    this.seen.askedIn = incarnationOf(response) ?? this.seen.askedIn;
    this.seen.hasExisted = true;
    this.seen.awaitsAnswer = false; // The turn is bound by itself.
    return response;
  }

  /** Append messages. `asked` requests a window with these options in the response. */
  private async post(
    messages: object,
    options: AppendOptions,
    asked?: object,
  ): Promise<AppendResponse> {
    const found = extractMessages(messages);
    const { window, format, ifVersion, ifSeq, key = newKey(), tokenCount } = options;
    const { parent, replaces, recall, create } = options;
    const [first] = tokenCount === undefined ? found : [{ ...found[0], token_count: tokenCount }];
    // An answer must not bring back a context that was purged while the model wrote it.
    const mayCreate = create ?? !window;
    const { seen } = this;
    const isInDoubt = mayCreate && !create && (seen.hasExisted || "usage" in found.at(-1)!);
    // Nor may it land in a new context with the same id.
    const askedIn = seen.hasExisted ? seen.askedIn : undefined;
    const incarnation = create ? undefined : window ? window.incarnation : askedIn;
    const request = {
      query: {
        create: mayCreate || undefined,
        unless_answer: isInDoubt || (!window && !!incarnation) || undefined,
        incarnation,
        format,
        recall,
      },
      body: {
        ...(found.length > 1 ? { messages: found } : { message: first }),
        window_version: window?.version,
        if_version: ifVersion,
        if_seq: ifSeq,
        window: asked,
        parent,
        replaces,
      },
      key,
    };
    const response = await this.postWithSettings("/messages", request, asked !== undefined);
    seen.hasExisted = true;
    seen.awaitsAnswer = !!asked;
    // A question in a new context with the same id moves the handle there.
    if (asked || seen.askedIn || (found.at(-1) as any).role === "user")
      seen.askedIn = incarnationOf(response) ?? seen.askedIn;
    return read(response);
  }

  /**
   * The input for the model, as the arguments of its SDK (`POST /contexts/{id}/context`).
   *
   *     const window = await chat.window("openai");
   *     await openai.chat.completions.create({ model, ...window.request });
   *
   * @param format - The SDK, see `docs/using/formats.md`. `parts` gives the messages as stored.
   * @throws `NotFound` if the context does not exist.
   * @throws `Conflict` if the window does not have `ifVersion`.
   */
  async window<F extends Format>(format: F, options: WindowOptions = {}): Promise<Window<F>> {
    checkOptions(options, [...READ_OPTIONS, "ifVersion", "atVersion", "forSeq"]);
    const { fields, key, held } = this.prepareRead(format, options);
    const query = {
      ...fields,
      if_version: options.ifVersion,
      at_version: options.atVersion,
      for_seq: options.forSeq,
      explain: options.explain ? "true" : undefined,
      base: held?.base,
    };
    const response = await ((options.atVersion ?? options.forSeq) === undefined
      ? this.postWithSettings("/context", { query }, true)
      : this.send("GET", "/context", { query }));
    if ((options.atVersion ?? options.forSeq) === undefined) {
      this.seen.askedIn = incarnationOf(response);
      this.seen.awaitsAnswer = true;
    }
    const patch = read(response);
    return this.warned(toWindow(format, this.shared.windows.complete(key, held, patch)));
  }

  /** @internal Return a copy with a model call's settings. This object's `model` wins, if set. */
  forCall(call: Settings): Context {
    const context = new Context(this.shared, this.id, call);
    const { model = call.model } = this.settings;
    context.checked = this.checked;
    context.incarnation = this.incarnation;
    context.settings = { ...this.settings, ...context.settings, ...(model ? { model } : {}) };
    return context;
  }

  /** @internal Return a copy with these settings, which have the names of the HTTP API. */
  withFields(fields: Record<string, unknown>): Context {
    const context = this.forCall({});
    context.settings = fields;
    return context;
  }

  /** @internal The settings, by their names in the HTTP API. */
  get fields(): Readonly<Record<string, any>> {
    return this.settings;
  }

  /** @internal The user for whom the node checks every request. Undefined for the app itself. */
  checked: Checked | undefined;

  /** @internal Return a copy that makes all its calls for this user. */
  checkedFor(checked: Checked, incarnation = this.incarnation): Context {
    const context = this.forCall({});
    context.checked = checked;
    context.incarnation = incarnation;
    return context;
  }

  /** @internal The query of all requests. */
  get view(): Record<string, string> {
    const { checked, incarnation } = this;
    return { ...(checked && { user: `${checked.user}` }), ...(incarnation && { incarnation }) };
  }

  /** @internal Check the user before a request that takes none. Throws `NotFound`. */
  async requireMember(): Promise<void> {
    const isChecked = this.checked || this.incarnation;
    if (isChecked && read<ContextResponse>(await this.send("GET", "")).role === "visitor") {
      throw new NotFound("There is no such chat.", "context_not_found", 404);
    }
  }

  /** @internal Return a copy whose requests time out after `ms`, including retries. */
  within(ms: number): Context {
    const context = this.forCall({});
    context.withinMs = ms;
    return context;
  }

  /** Return the API fields that request a window, its cache key, and the cached copy. */
  private prepareRead(format: Format, options: WindowOptions) {
    if (typeof format !== "string") {
      throw new TypeError(
        'The first argument is the format of the window, as in step("openai", message).',
      );
    }
    const fields = {
      format,
      model: options.model ?? (this.settings.model as string | undefined),
      model_family: options.modelFamily,
      budget_tokens: options.budget,
      segments: options.segments,
      cache_marks: options.cacheMarks,
    };
    // Windows of different budgets share one cache entry.
    const key = this.id + buildQuery({ ...fields, budget_tokens: options.budget && 1 });
    const held =
      (options.atVersion ?? options.forSeq) === undefined
        ? this.shared.windows.get(key)
        : undefined;
    return { fields, key, held };
  }

  private warned<F extends Format>(window: Window<F>): Window<F> {
    this.seen.hasExisted = true;
    window.incarnation = this.incarnation ?? this.seen.askedIn;
    window.warnings?.forEach(warnOnce);
    if (window.over_budget) {
      const { used_tokens, token_budget, over_budget_reason } = window;
      console.warn(
        `contextstore: The window of ${this.id} has ${used_tokens} tokens, but a budget of ` +
          `${token_budget} (${over_budget_reason}). Shorten the messages that must stay, or give ` +
          "a larger budget.",
      );
    }
    return window;
  }

  /**
   * Make another branch the active one (`PUT /contexts/{id}/branch`). The window, pages, streams
   * and the next append follow it.
   *
   *     await chat.switchBranch({ before: answerSeq }); // to ask the model again
   *
   * @throws `NotFound` if there is no such context or message.
   */
  async switchBranch(options: BranchOptions): Promise<ContextResponse> {
    checkOptions(options, ["head", "before", "through", "ifSeq"]);
    const { ifSeq, ...choice } = options;
    const body = { ...choice, if_seq: ifSeq };
    return this.shared.withoutPrefix(
      read<ContextResponse>(await this.write("PUT", "/branch", body)),
    );
  }

  /**
   * Report the provider's token usage to correct the store's counts (`POST /contexts/{id}/usage`).
   * This helps when the model's tokenizer is not public.
   *
   *     await chat.reportUsage(answer.usage, window);
   *
   * @param usage - The usage in the model's answer, as its SDK has it.
   * @param window - The window that the model answered.
   * @throws `NotFound` if the context does not exist.
   */
  async reportUsage(
    usage: object,
    window?: { used_tokens: number; incarnation?: string },
  ): Promise<void> {
    const body = { usage, used_tokens: window?.used_tokens };
    await this.write("POST", "/usage", body, undefined, window?.incarnation ?? this.seen.askedIn);
  }

  /**
   * Store a question and begin its turn (`POST /contexts/{id}/turns`). See `Turn` for an example.
   *
   * A chat runs one turn at a time, so this waits while another worker is answering. The next turn
   * answers the waiting questions of one sender. If another worker has answered this one, the
   * result has that answer. If an earlier attempt broke off, this one goes on from there.
   *
   * @param question - One message with an `id`. The id stays the same when the question is sent
   *   again, for instance by a browser that got no response. For a stored question, its seq or id
   *   is enough, or that of its answer. With a `Cue`, the model speaks first.
   * @throws `Busy` if a `Cue` has waited for too long. Nothing was stored.
   * @throws `TypeError` if the question has no id, or `answerMs` is not positive.
   * @throws `Conflict` if the id was used for another message, or the question is erased, hidden
   *   or somebody else's.
   * @throws `LimitReached` if one of `limits` is used up. Nothing was stored.
   * @throws `NotFound` if no message has this seq or id.
   */
  turn(question: object | number | string, options: TurnOptions = {}): Promise<Turn> {
    checkOptions(options, [
      "name",
      ...TERMS,
      "format",
      "replaces",
      "regenerate",
      "ifBusy",
      "recall",
      "answerMs",
    ]);
    // The turn binds its own copy, which still sees this object's later settings.
    return Turn.begin(Object.create(this), question, options);
  }

  /**
   * Stop the running turn and the questions that wait, as for a stop button (`POST
   * /contexts/{id}/stop`). The text so far is kept with the ending `stopped`. Its writer may then
   * store only the text that its user has seen, and the results of tools that were running.
   *
   * @param options - `turn` is the id of a question, to stop only the turn that answers it.
   * @returns The number of turns that were stopped.
   * @throws `NotFound` if the context does not exist.
   */
  async stop(options: { turn?: string } = {}): Promise<number> {
    checkOptions(options, ["turn"]);
    const { stopped } = read<StopResponse>(await this.send("POST", "/stop", { body: options }));
    this.shared.live.tick(true); // If this process is the writer, it learns of the stop at once.
    return stopped;
  }

  /**
   * Take an answer back, or reject a question with its answer (`POST /contexts/{id}/withdraw`). No
   * model reads them again, but calls that ran stay in the window.
   *
   * @param message - The seq or id of the question, or of a message of the answer.
   * @param reason - What pages show in place of the answer.
   * @returns The seqs of the messages. They stay in the history, marked `withdrawn`.
   */
  async withdraw(message: number | string, reason: string): Promise<number[]> {
    const response = await this.forAnswer().send("POST", "/withdraw", {
      body: { message, reason },
    });
    return read<{ seqs: number[] }>(response).seqs;
  }

  /**
   * Iterate over the messages of the active branch, page by page. A missing context has none.
   *
   *     for await (const message of chat.history({ format: "openai" })) console.log(message);
   *
   * @param options - `format`, `branch` and `media` are as in `page`. `newestFirst` begins at the end.
   */
  async *history<F extends Format = "parts">(
    options: Pick<PageOptions<F>, "format" | "branch" | "media"> & { newestFirst?: boolean } = {},
  ): AsyncGenerator<Formatted<F>, void, undefined> {
    checkOptions(options, ["format", "branch", "media", "newestFirst"]);
    const { format, newestFirst, branch, media } = options;
    let cursor: PageOptions = newestFirst ? {} : { afterSeq: 0 };
    for (;;) {
      const page = await this.page<F>({ ...cursor, limit: PAGE, branch, format, media });
      yield* newestFirst ? page.messages.reverse() : page.messages;
      const next = newestFirst ? page.previous : page.next;
      if (next === null) return;
      cursor = newestFirst ? { beforeSeq: next } : { afterSeq: next };
    }
  }

  /**
   * Read the newest messages, or those before or after a seq (`GET /contexts/{id}/messages`). A
   * missing context gives an empty page.
   *
   *     const page = await chat.page({ limit: 20 });
   *     const older = page.previous && (await chat.page({ beforeSeq: page.previous, limit: 20 }));
   */
  async page<F extends Format = "parts">(options: PageOptions<F> = {}): Promise<Page<F>> {
    checkOptions(options, [
      "beforeSeq",
      "afterSeq",
      "limit",
      "branch",
      "format",
      "media",
      "otherContext",
      "internal",
    ]);
    const { beforeSeq, afterSeq, limit = 50, branch, format, media, internal } = options;
    const path = beforeSeq === undefined && afterSeq === undefined ? "/tail" : "/messages";
    const { prefix } = this.shared;
    const other = options.otherContext;
    const other_context = other && (other.startsWith(prefix) ? other : prefix + other);
    const cursors = { before_seq: beforeSeq, after_seq: afterSeq };
    const query = { ...cursors, limit, branch, format, media, other_context, internal };
    try {
      return toPage(withBytes(read(await this.send("GET", path, { query })), format));
    } catch (error) {
      if (!isMissing(error)) throw error;
      return toPage({
        messages: [],
        last_seq: 0,
        previous: null,
        next: null,
        head_seq: 0,
        siblings: {},
      });
    }
  }

  /**
   * Search the history, best matches first (`GET /contexts/{id}/search`). A missing context gives
   * no results.
   *
   *     for (const { seq, snippet } of await chat.search("order number")) console.log(seq, snippet);
   *
   * @param text - Any text. A message needs only one of its words.
   * @param options - `limit` is 1 to 100, by default 20. `branch` is as for `page`. With `scope`,
   *   it searches the visible messages of all contexts in the scope of the recall. `internal` is as
   *   in `Store.search`, but a handle of `openChat` never finds those messages.
   */
  async search(
    text: string,
    options: Pick<PageOptions, "limit" | "branch"> & { scope?: boolean; internal?: boolean } = {},
  ): Promise<SearchResults> {
    checkOptions(options, ["limit", "branch", "scope", "internal"]);
    const { limit, branch, scope, internal } = options;
    try {
      const query = { q: searchQuery(text), limit, branch, scope, internal };
      return toResults(read(await this.send("GET", "/search", { query })), this.shared.prefix);
    } catch (error) {
      if (!isMissing(error)) throw error;
      return toResults({ results: [], complete: true, embeddings: "off" }, "");
    }
  }

  /**
   * Stream the messages after a seq, and then each new message (`GET /contexts/{id}/stream`).
   *
   *     for await (const message of chat.follow({ afterSeq: page.head_seq })) console.log(message);
   *
   * A message that has grown comes again, with its old `seq` and the next `revision`, also after
   * later messages. Text that is not saved yet has `live` and the old revision.
   *
   * Lost connections are opened again. The stream ends by `signal`, or if the
   * context is purged.
   */
  async *follow<F extends Format = "parts">(
    options: FollowOptions<F> = {},
  ): AsyncGenerator<Formatted<F>, void, undefined> {
    checkOptions(options, FOLLOW_OPTIONS);
    const { exchange, ticket } = this.shared;
    yield* follow(exchange, this.path, ticket && (() => ticket(this.id)), options, this.view);
  }

  /**
   * A ticket with which a browser can follow this context for a minute, without a key (`POST
   * /contexts/{id}/stream-ticket`). See `StoreOptions.ticket`.
   */
  async ticket(): Promise<string> {
    return read<TicketResponse>(await this.send("POST", "/stream-ticket")).ticket;
  }

  /**
   * Return the context's configuration and state (`GET /contexts/{id}`), with its `members`. A handle
   * of `openChat` also gets its user's `role`.
   *
   * @throws `NotFound` if the context does not exist.
   */
  async info(): Promise<ContextResponse> {
    const response = await this.send("GET", "");
    this.seen.described = incarnationOf(response);
    return this.shared.withoutPrefix(read<ContextResponse>(response));
  }

  /**
   * Change the fields that this handle's user has on the chat, which nobody else sees
   * (`PATCH /contexts/{id}/own`). Returns the chat's row in that user's list.
   *
   *     await chat.updateOwn({ pinned: true, tags: ["work"], folder: null });
   *
   * @param own - Each value is a scalar or a list of scalars. Null removes a field.
   * @throws `TypeError` unless the handle is from `openChat`.
   * @throws `NotFound` unless the user is the chat's owner or a member.
   * @throws `TooLarge` if the user's fields would take more than 1,024 bytes.
   */
  updateOwn(own: OwnPatch): Promise<ChatRow> {
    return this.patchOwn({ own });
  }

  /** @internal */
  async patchOwn(body: { own?: OwnPatch; read_seq?: number }): Promise<ChatRow> {
    if (!this.checked) throw new TypeError("Own fields need a user. Get the chat from openChat.");
    return this.shared.withoutPrefix(read<ChatRow>(await this.write("PATCH", "/own", body)));
  }

  /**
   * Change the settings or the metadata (`PUT /contexts/{id}`). Without `metadata`, this also
   * creates a missing context.
   *
   *     await chat.update({ budget: 50_000, metadata: { agent: "Billing" } });
   *
   * @param settings - They become the context's own, and replace those of this object. In
   *   `metadata`, null removes a field. `needsApproval` replaces the names of the tools that the
   *   chat remembers as needing an approval.
   * @throws `Deleted` if the context is deleted.
   * @throws `NotFound` for `metadata` if there is no context, so that a late title brings none back.
   */
  async update(
    settings: Settings & { needsApproval?: readonly string[] } = {},
  ): Promise<ContextResponse> {
    const { needsApproval, ...given } = settings;
    const { metadata, ...others } = toApiFields(given);
    if (needsApproval !== undefined) others.needs_approval = needsApproval;
    // Otherwise the next call would override the new values with its old ones.
    const stale = [...Object.keys(others), ...(others.model ? ["model_family"] : [])];
    const kept = Object.fromEntries(
      Object.entries(this.settings).filter(([name]) => !stale.includes(name)),
    );
    // A PUT would restore a deleted context, and a patch never does.
    const incarnation = settings.metadata?.suggested_title ? this.seen.described : undefined;
    const patch = { metadata: metadata ?? {} };
    let response = await this.write("PATCH", "/metadata", patch, undefined, incarnation).catch(
      (error) => {
        if (metadata || !isMissing(error)) throw error;
        return this.create({ ...kept, ...others });
      },
    );
    if (hasAny(others)) response = await this.write("PUT", "", others);
    [this.settings, this.seen.hash] = [kept, undefined];
    return this.shared.withoutPrefix(read<ContextResponse>(response));
  }

  /** @internal Create a missing context as a call with these settings would. */
  create({ metadata, ...others }: Record<string, unknown>): Promise<Received> {
    const body = { ...others, default_metadata: metadata };
    return this.send("PUT", "", { body, query: { if_missing: true }, key: newKey() });
  }

  /**
   * Undo `delete` (`PUT /contexts/{id}`).
   *
   * @throws `NotFound` if the context was purged.
   */
  async restore(): Promise<ContextResponse> {
    await this.info();
    return this.shared.withoutPrefix(read<ContextResponse>(await this.write("PUT", "", {})));
  }

  /**
   * Replace messages of the window, by default all (`POST /contexts/{id}/compact`). The history
   * stays.
   *
   *     await chat.compact({ role: "user", content: summary }, { covers: [1, 40] });
   *
   * @param replacement - Messages as in `append`, such as a summary. With `[]`, the messages that
   *   `covers` names are hidden, as by `hide`. Without `ifVersion`, a summary that may repeat an
   *   erased message is not stored, and the response has `discarded`.
   * @throws `Conflict` if the window does not have `ifVersion`.
   * @throws `NotFound` if the context does not exist.
   */
  async compact(replacement: object, options: CompactOptions = {}): Promise<RewriteResponse> {
    const body = buildRewrite(replacement, options);
    return read(await this.forAnswer().write("POST", "/compact", body, options.key));
  }

  /**
   * A new context that begins with a copy of one branch of this context (`POST
   * /contexts/{id}/fork`). To edit a question within this context, see `AppendOptions`.
   *
   *     const copy = await chat.fork({ seq: 4 });
   *
   * @param options - `seq` is the last message of the fork, by default the head. `id` is its id,
   *   by default a generated one. `metadata` has changes, as in `update`: the fork keeps all other
   *   fields, such as its owner. The server adds `forked_from` and `forked_at_seq`.
   * @throws `NotFound` if the context does not exist, and `Conflict` if another one has this `id`.
   */
  async fork(
    options: { seq?: number; id?: string; metadata?: Record<string, unknown> } = {},
  ): Promise<Context> {
    checkOptions(options, ["seq", "id", "metadata"]);
    const { prefix } = this.shared;
    const name =
      options.id === undefined ? { prefix: prefix || undefined } : { id: prefix + options.id };
    const body = { ...options, ...name };
    const info = this.shared.withoutPrefix(
      read<ContextResponse>(await this.write("POST", "/fork", body)),
    );
    const fork = new Context(this.shared, info.id, {});
    const { metadata, ...settings } = this.settings;
    fork.settings = settings;
    if (this.checked && options.metadata?.user === undefined) {
      fork.checked = this.checked;
      fork.incarnation = info.incarnation;
    }
    return fork;
  }

  /**
   * Let other users read this chat and ask in it (`PUT /contexts/{id}/members`). From now on it
   * shares nothing with profiles and other chats.
   *
   * @throws `Conflict` with the code `not_yours` if this handle is a member's.
   */
  addMember(...users: UserId[]): Promise<ContextResponse> {
    return this.changeMembers("add", users);
  }

  /**
   * Undo `addMember`. Their messages stay, but their open pages and their turns end. A member leaves
   * a chat by removing themselves.
   */
  removeMember(...users: UserId[]): Promise<ContextResponse> {
    return this.changeMembers("remove", users);
  }

  private async changeMembers(change: string, users: UserId[]): Promise<ContextResponse> {
    const body = { [change]: users.map(requiredUserId) };
    return this.shared.withoutPrefix(
      read<ContextResponse>(await this.send("PUT", "/members", { body })),
    );
  }

  /**
   * Preview what other settings would do to this conversation, without changing it
   * (`POST /policies/preview`).
   *
   *     const { before, after } = await chat.previewPolicy({ policy: { strategy: "manual" } });
   *
   * @throws `NotFound` if the context does not exist.
   */
  async previewPolicy(
    settings: Omit<Settings, "metadata" | "instructions" | "tools" | "tokenizer">,
  ): Promise<PolicyPreviewResponse> {
    const { model_family, ...fields } = toApiFields(settings);
    const context = this.shared.prefix + this.id;
    const body = encode({ context, ...fields, model: model_family ?? fields.model });
    const path = "/v1/policies/preview";
    await this.requireMember();
    return read(await this.shared.exchange.send({ method: "POST", path, body }));
  }

  /**
   * Change the metadata of a message (`PATCH /contexts/{id}/messages/{seq}/metadata`), and return
   * all of it. The window stays as it is.
   *
   *     await chat.patchMessageMetadata(message.id, { rating: "down" });
   *
   * @param message - Its seq, or its id.
   * @param metadata - A JSON merge patch: objects are merged, and null removes a field.
   * @throws `NotFound` if there is no such context or message.
   * @throws `TooLarge` if the metadata would exceed a limit of the server.
   */
  async patchMessageMetadata(
    message: number | string,
    metadata: Record<string, unknown>,
  ): Promise<MessageMetadataResponse> {
    return read(
      await this.forAnswer().write("PATCH", `${messagePath(message)}/metadata`, { metadata }),
    );
  }

  /**
   * Keep the message `seq` in the window (`PUT /contexts/{id}/messages/{seq}/pin`).
   *
   * @throws `NotFound` if there is no such context or message.
   */
  async pin(seq: number): Promise<VersionResponse> {
    return read(await this.send("PUT", `/messages/${seq}/pin`));
  }

  /**
   * A file of a message (`GET /contexts/{id}/files/{sha256}`), as a response that a route can
   * return to a browser. Its headers keep the browser from running it. Throws `NotFound` if no
   * message of this context has the file. Its body comes from the node as it is read.
   *
   * @param reference - Its SHA-256 in hex, or the path in a page with `media: "reference"`.
   * @param options - `range` is a `Range` header, such as `bytes=0-1023`. `ifNoneMatch` is a
   *   browser's `If-None-Match` header. If that names this file, the response is 304 and has no body.
   */
  async file(
    reference: string,
    options: { range?: string | null; ifNoneMatch?: string | null } = {},
  ): Promise<Response> {
    checkOptions(options, ["range", "ifNoneMatch"]);
    const sha256 = encodeURIComponent(reference.split("/").pop()!);
    return download(this.shared.exchange, this.request("GET", `/files/${sha256}`, {}), options);
  }

  /** Undo `pin` for the message `seq`. */
  async unpin(seq: number): Promise<VersionResponse> {
    return read(await this.send("DELETE", `/messages/${seq}/pin`));
  }

  /**
   * Hide a message from the model, by its seq or id (`PUT /contexts/{id}/messages/{seq}/hidden`).
   * It stays in the history. The id under which a page shows an answer means all its steps.
   *
   * @throws `NotFound` if there is no such context or message.
   */
  async hide(message: number | string): Promise<VersionResponse> {
    return read(await this.send("PUT", `${messagePath(message)}/hidden`));
  }

  /** Undo `hide`. A message that `clear` has hidden stays hidden. */
  async unhide(message: number | string): Promise<VersionResponse> {
    return read(await this.send("DELETE", `${messagePath(message)}/hidden`));
  }

  /** @internal Read a message of any branch, with files as paths. Throws `NotFound`. */
  async messageById(id: string): Promise<Message> {
    return read(await this.send("GET", messagePath(id), { query: { media: "reference" } }));
  }

  /**
   * Hide all messages so far from the model, except the system messages at the beginning (`PUT
   * /contexts/{id}/cleared`). They stay in the history.
   *
   * @param options - `through` is the seq or id of the last message to clear. Later ones are no
   *   longer cleared.
   * @throws `NotFound` if there is no such context or message.
   */
  async clear(options: { through?: number | string } = {}): Promise<VersionResponse> {
    checkOptions(options, ["through"]);
    return read(await this.write("PUT", "/cleared", options));
  }

  /** Undo every `clear`. Messages hidden with `hide` stay hidden. */
  unclear(): Promise<VersionResponse> {
    return this.clear({ through: 0 });
  }

  /**
   * Erase a message for good, by its seq or id (`DELETE /contexts/{id}/messages/{seq}`). The id
   * under which a page shows an answer means all its steps. It also leaves past windows, summaries,
   * the archive and the forks of the same owner. Others keep their copies: the result lists them
   * in `forks`, and `forks_complete` is false if there may be more.
   *
   * @throws `NotFound` if there is no such context or message.
   */
  async eraseMessage(message: number | string): Promise<ErasedResponse> {
    const response = await this.send("DELETE", messagePath(message));
    this.shared.windows.forget(this.id);
    const { prefix } = this.shared;
    const erased: ErasedResponse = read(response);
    const forks = erased.forks.filter((id) => id.startsWith(prefix));
    erased.forks_complete &&= forks.length === erased.forks.length;
    erased.forks = forks.map((id) => id.slice(prefix.length));
    erased.threads &&= erased.threads.map((id) => id.slice(prefix.length));
    return erased;
  }

  /**
   * Delete the context, if there is one (`DELETE /contexts/{id}`). It stays readable, and `restore`
   * undoes this.
   *
   * @param options - `purge` erases it for good. `purgeAfter` does so after a time such as `30d`,
   *   unless it is restored before. The owner's public forks become private until the context is
   *   restored, unless `keepForks` is set.
   */
  async delete(
    options: { purge?: boolean; purgeAfter?: string; keepForks?: boolean } = {},
  ): Promise<void> {
    checkOptions(options, ["purge", "purgeAfter", "keepForks"]);
    try {
      const query = {
        purge: options.purge ? "true" : undefined,
        purge_after: options.purgeAfter,
        keep_forks: options.keepForks ? "true" : undefined,
      };
      const response = await this.send("DELETE", "", { query });
      const advice = response.headers.get("x-erasure-advice");
      if (advice) console.warn(`contextstore: A purge may not be complete. ${advice}`);
    } catch (error) {
      // One that does not exist is deleted already.
      if (!isMissing(error) || this.checked?.role === "visitor") throw error;
    }
    // A bot may begin the next chat with a greeting, but a model may still be writing.
    this.seen.hasExisted = this.seen.awaitsAnswer;
    this.shared.windows.forget(this.id);
  }

  /** The window with its messages as they are stored. `explain` is as in `window`. */
  async context(
    options: { ifVersion?: number; budgetTokens?: number; explain?: boolean } & Pick<
      PageOptions,
      "media"
    > = {},
  ): Promise<WindowResponse> {
    checkOptions(options, ["ifVersion", "budgetTokens", "explain", "media"]);
    const { ifVersion: if_version, budgetTokens: budget_tokens, explain, media } = options;
    const query = { if_version, budget_tokens, explain: explain ? "true" : undefined, media };
    return read(await this.postWithSettings("/context", { query }, true));
  }

  /** The newest messages. `offset` skips some from the end. For a chat screen, `page` is better. */
  async getTail(options: { offset?: number; limit?: number } = {}): Promise<Page> {
    checkOptions(options, ["offset", "limit"]);
    return toPage(read(await this.send("GET", "/tail", { query: { ...options } })));
  }

  /** @internal */
  send(method: string, path: string, options: RequestOptions = {}): Promise<Received> {
    return this.shared.exchange.send(this.request(method, path, options));
  }

  private write(method: string, path: string, body: object, key?: string, incarnation?: string) {
    return this.send(method, path, { body, key: key ?? newKey(), query: { incarnation } });
  }

  private request(
    method: string,
    path: string,
    { query = {}, body, key, timeoutMs }: RequestOptions,
  ): Request {
    return {
      method,
      path: this.path + path + buildQuery({ ...query, ...this.view }),
      body: body && encode(body),
      key,
      timeoutMs,
      withinMs: this.withinMs,
    };
  }

  /**
   * POST with this object's settings. Large settings are sent as a hash, and in full only if the
   * node asks. Empty settings select the context's own, and are sent only if a window `isNeeded`.
   */
  private async postWithSettings(path: string, options: RequestOptions, isNeeded: boolean) {
    const { metadata, ...others } = this.settings;
    const post = (more: object) =>
      this.send("POST", path, { ...options, body: { ...options.body, ...more } });
    if (!isNeeded && !hasAny(this.settings)) return post({});
    const settings_hash = (this.seen.hash ??= hashIfLarge(this.settings)) || undefined;
    try {
      if (settings_hash) return await post({ settings_hash });
    } catch (error) {
      if (!(error instanceof Conflict && error.code === "settings_needed")) throw error;
    }
    return post({ settings_hash, settings: { ...others, default_metadata: metadata } });
  }
}

/** A query string without the fields that are undefined. */
export function buildQuery(fields: Record<string, string | number | boolean | undefined>): string {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined);
  return given.length ? `?${new URLSearchParams(given as [string, string][])}` : "";
}

/** Throw if a second message was passed in place of the options, as Python's client allows. */
function refuseMessageAsOptions(options: object): void {
  if (Object.hasOwn(options, "role"))
    throw new TypeError("Several messages are a list: [one, two].");
}

/**
 * Build a page from a response. In the format `parts`, seqs and metadata come from the messages.
 */
function toPage<F extends Format>(body: any): Page<F> {
  if (body.seqs) return { erased: [], hidden: [], times: {}, ...body };
  const page = { ...body, seqs: [], metadata: {}, times: {}, erased: [], hidden: [] };
  for (const { seq, metadata = {}, inserted_at, erased, hidden } of body.messages) {
    if (erased) page.erased.push(seq);
    if (hidden) page.hidden.push(seq);
    page.seqs.push(seq);
    page.times[seq] = inserted_at;
    if (hasAny(metadata)) page.metadata[seq] = metadata;
  }
  return page;
}

function toWindow<F extends Format>(format: F, body: object): Window<F> {
  return parseWindow(format, withBytes(body, format));
}

function buildRewrite(replacement: object, options: CompactOptions): object {
  checkOptions(options, ["covers", "throughSeq", "ifVersion", "replaceSystem", "key"]);
  const { covers, throughSeq, ifVersion, replaceSystem } = options;
  const isEmpty = covers && Array.isArray(replacement) && !replacement.length;
  return {
    replacement: isEmpty ? [] : extractMessages(replacement),
    covers,
    through_seq: throughSeq,
    if_version: ifVersion,
    replace_system: replaceSystem || undefined,
  };
}

/** The path of a message in its context, by seq or by id. */
function messagePath(message: number | string): string {
  const name = typeof message === "string" ? `by-id/${encodeURIComponent(message)}` : message;
  return `/messages/${name}`;
}

function incarnationOf(response: Received): string | undefined {
  return response.headers.get("x-context-incarnation") ?? undefined;
}

function hasAny(settings: object): boolean {
  return Object.keys(settings).length > 0;
}

function isMissing(error: unknown): boolean {
  return error instanceof NotFound && error.code === "context_not_found";
}
