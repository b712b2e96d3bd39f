/**
 * The types of a policy: a strategy with its config. `docs/using/policies.md` explains each.
 *
 *     store.context("chat-42", { policy: { strategy: "last_n", config: { limit: 60 } } });
 *
 * The server checks the values. A wrong one throws `InvalidRequest`.
 */

/** How a window is compacted, and how old messages are recalled. `ref` names a stored policy. */
export type Policy = (Strategy & { recall?: Recall }) | { ref: string };

/** Brings back messages that have left the window, as a block before a user's message. */
export interface Recall {
  /** By default `auto`. With `asked`, only for an append with `recall: true`. */
  when?: "asked" | "auto" | "always";
  /** Maximum tokens recalled for a question, 64 to 32,000; by default it depends on the budget. */
  tokens?: number;
  /**
   * For `auto`, the factor by which an old message must match better than those in the window. By
   * default 1.5, or 1 with large budgets.
   */
  ratio?: number;
  /**
   * A metadata key, such as `user`. The window then begins with that user's profile, and messages
   * are also recalled from other contexts with the same value.
   */
  scope?: string;
}

type Strategy =
  | { strategy: "last_n"; config?: LastNConfig }
  | { strategy: "auto"; config?: AutoConfig }
  | { strategy: "semantic"; config?: SemanticConfig }
  | { strategy: "skip_parts"; config: SkipPartsConfig }
  | { strategy: "manual"; config?: ManualConfig }
  | { strategy: "summarize"; config: SummarizeConfig }
  | { strategy: "webhook"; config: WebhookConfig };

/** The settings of all strategies. */
export interface StrategyConfig {
  /** Number of first messages that stay, without system messages; 0 (the default) to 100. */
  keep_first?: number;
  /** Whether to shorten the `keep_first` messages before shortening a long last user message. */
  keep_question?: boolean;
  /** Whether the window keeps a list of the ids, paths and similar values from removed messages. */
  identifiers?: boolean;
  /** Tool results in the window become minified JSON, or the smaller of that and TOON. */
  compress?: "json" | "toon" | null;
  /** Drops parts of old messages before whole turns are removed. */
  skip_parts?: SkipPartsOption | null;
  /** Replaces old images, files, audio and video with a note before whole turns are removed. */
  clear_media?: boolean | ClearMediaOption;
  /** Replaces old tool results with a placeholder before whole turns are removed. */
  clear_tool_results?: boolean | ClearToolResultsOption;
}

/**
 * The default: keeps the user's words, the present task and the plan, and removes old steps whole.
 * `identifiers` is true by default.
 */
export interface AutoConfig extends StrategyConfig {
  /**
   * Compact early after a pause of more seconds than this. Off by default; 300 suits coding agents.
   */
  cache_lifetime_s?: number;
  /** Names of tools whose results stay, such as one that loads a skill. */
  exclude_tools?: readonly string[];
}

/** Removes the oldest turns. */
export interface LastNConfig extends StrategyConfig {
  /** Maximum number of messages, 1 to 1,000,000, without pinned prefix and last question. */
  limit?: number | null;
}

/** The settings of `skip_parts`. */
export interface SkipPartsOption {
  /** Prefixes of the types of the parts, such as `reasoning`. */
  kinds: readonly string[];
  /** Number of newest messages that stay whole; by default 0. */
  keep_last?: number;
}

/** The settings of `clear_tool_results`. */
export interface ClearToolResultsOption {
  /** Number of newest results that stay; by default 3. */
  keep_last?: number;
  /** Names of tools whose results stay. */
  exclude_tools?: readonly string[];
  /** Results are cleared only if that saves at least this many tokens; by default 0. */
  clear_at_least?: number;
}

/** The settings of `clear_media`. */
export interface ClearMediaOption {
  /** Number of newest parts with media that stay; by default 3. */
  keep_last?: number;
}

/** `auto` with recall: the store also brings back the earlier messages that match each question. */
export type SemanticConfig = LastNConfig;

/** Leaves parts out of old messages. Give either `kinds` or its alias. */
export interface SkipPartsConfig extends StrategyConfig {
  /** Prefixes of the types of the parts, such as `reasoning`. */
  kinds?: readonly string[] | null;
  /** An alias of `kinds`. */
  skip_kinds?: readonly string[] | null;
  /** Number of newest messages that stay whole; by default 0. */
  keep_last?: number;
  /** Maximum number of messages in the window, as in `LastNConfig`. */
  limit?: number | null;
}

/** The app compacts when a window has `needs_compaction`. */
export type ManualConfig = StrategyConfig;

/** The limits of `summarize` and `webhook`. */
export interface CompactorConfig extends StrategyConfig {
  /** Maximum size of the replacement, 16 to 100,000; by default 1,000. */
  max_tokens?: number;
  /** Seconds for one run, 0.1 to 3,600; by default 60. */
  timeout_s?: number;
  /** Maximum runs per hour for one context, 1 to 10,000; by default 30. */
  runs_per_hour?: number;
}

/** Lets a model summarise the oldest turns. */
export interface SummarizeConfig extends CompactorConfig {
  /** The base URL of the model's API, such as `https://api.openai.com/v1`. */
  endpoint: string;
  /** The model that writes the summaries. */
  model: string;
  /** The protocol of the endpoint; by default `openai`. */
  api?: "openai" | "anthropic";
  /** The name of a file in the nodes' `compactor_keys_dir`, never the key itself. */
  key?: string | null;
  /** Instructions that replace the built-in ones. */
  prompt?: string | null;
  /** Extra fields for the request body, such as `temperature`. */
  parameters?: Record<string, unknown>;
}

/** Asks your HTTP endpoint for a replacement. */
export interface WebhookConfig extends CompactorConfig {
  /** The URL of the endpoint. */
  url: string;
  /** The name of a file in the nodes' `compactor_keys_dir`, which signs the requests. */
  key?: string | null;
}
