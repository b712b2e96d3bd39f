/** Types of the HTTP API. scripts/types.mjs makes this file. */

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /**
         * AppendResponse
         * @description The result of an append. `seq` is the seq of the last message. Only batches have `first_seq`
         *         and `last_seq`. `forced` means that messages had to leave the window to keep the budget,
         *         although the policy leaves compaction to others. `repaired` means that a text had half a
         *         surrogate pair, which is now U+FFFD. Only appends with `create=true` have `token_budget` and
         *         `tokenizer`. An append that asked for the window has `window`, or `window_error` if only the
         *         append has succeeded.
         */
        AppendResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            /** @description Version of the window. */
            version: number;
            token_estimate: number;
            /** @description Maximum size of the window in tokens. */
            token_budget?: number;
            tokenizer?: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            first_seq?: number;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            last_seq?: number;
            forced?: boolean;
            repaired?: boolean;
            recall?: components["schemas"]["RecallResponse"];
            window?: components["schemas"]["FormattedWindow"] | components["schemas"]["WindowResponse"];
            window_error?: components["schemas"]["Problem"];
            /**
             * @description The status of the lease in `Context-Lease`. It is missing if only the append succeeded.
             * @enum {string}
             */
            lease?: "held" | "lost" | "stopped";
            /** @description With `Prefer: return=representation`: the stored messages of all branches, from the first appended one on. It is missing if they have files or cannot be read now. */
            page?: components["schemas"]["MessagesResponse"];
        };
        /**
         * RecallResponse
         * @description The messages that were recalled for the question, and the size of their block. If there is
         *         none, `skipped` says why. Only for a key with the scope `read`.
         */
        RecallResponse: {
            seqs: number[];
            tokens: number;
            /** @enum {string} */
            skipped?: "archive_unavailable" | "no_match" | "no_room" | "not_needed" | "search_failed" | "search_off" | "timeout";
            /**
             * @description Whether the search also used embeddings. Present only if the node has an embedding model.
             * @enum {string}
             */
            embeddings?: "complete" | "off" | "partial" | "unavailable";
            /**
             * @description The ids of the other contexts from which messages were quoted.
             * @default []
             */
            other_contexts: string[];
            /**
             * @description Whether some of the scope was not searched, because a shard was slow or unavailable, or because the user's other contexts kept changing.
             * @default false
             */
            partial: boolean;
            /**
             * @description Whether the user's profile was added to the window. It is added whole or not at all.
             * @enum {string}
             */
            profile?: "added" | "no_room";
        };
        /**
         * FormattedWindow
         * @description The window as arguments for a provider's SDK, together with its properties. It is ready for
         *         the model if `waits_for` is empty and `ends_with` is not `assistant`.
         */
        FormattedWindow: {
            /** @description Version of the window. */
            version: number;
            last_seq: number;
            head_seq: number;
            /** @description Maximum size of the window in tokens. */
            token_budget: number;
            used_tokens: number;
            tokenizer: string;
            token_count: number;
            needs_compaction: boolean;
            over_budget: boolean;
            segments: components["schemas"]["Segment"][];
            prefix_hash: string;
            stable_through_seq: number;
            /** @description The version at which the window last changed other than by growing at its end, or 0 if it never has. */
            rewritten_version: number;
            /** @description The ranges of messages whose preceding content has changed since the model wrote them, as [first seq, last seq, version]. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            forced?: boolean;
            model?: string;
            model_family?: string;
            model_known?: boolean;
            warnings?: string[];
            explanation?: components["schemas"]["Explained"][];
            /** @description Only with an explanation: the messages whose thinking the model would reject, because the messages before them have changed. Every format but `parts` already leaves it out. */
            stale_thinking?: number[];
            /** @description Only with an explanation: the kind of cache breakpoints that the model takes, such as `anthropic`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            /** @description Only in a patch: identifies the resulting window. Send it as `base` with your next read. */
            base?: string;
            /** @description Only in a patch: the fields to reuse from the window that you have. A number means that you keep that many leading elements and append those in the patch. `true` means that the field is unchanged and was not sent. */
            keep?: {
                [key: string]: number | boolean;
            };
            omitted: components["schemas"]["Omission"][];
            /** @description Ids of the calls in `waiting_calls`, as they are in the window. */
            waits_for: string[];
            /** @description The tool calls at the end that have no result yet. */
            waiting_calls: components["schemas"]["WaitingCall"][];
            /** @enum {string} */
            ends_with: "" | "assistant" | "system" | "user";
            /** @description The messages, in all formats except `openai-responses` and `gemini`. */
            messages?: Record<string, unknown>[];
            /** @description The system prompt, in the formats `anthropic` and `bedrock`. */
            system?: string | Record<string, unknown>[];
            /** @description The messages, in the format `openai-responses`. */
            input?: Record<string, unknown>[];
            /** @description The messages, in the format `gemini`. */
            contents?: Record<string, unknown>[];
            /** @description The system prompt, in the format `gemini`. */
            system_instruction?: Record<string, unknown> | null;
            /** @description For `bedrock`. */
            toolConfig?: Record<string, unknown>;
            /** @description The system prompt, in the format `openai-responses`. */
            instructions?: string;
            /** @description Tool definitions in the shape of any SDK: a list, or an object by name. */
            tools?: Record<string, unknown>[] | {
                [key: string]: Record<string, unknown> | Record<string, unknown>[];
            };
        };
        /**
         * Segment
         * @description A range of the history: `live` in the window, replaced by a `summary`, or a `gap`.
         */
        Segment: {
            /** @enum {string} */
            type: "gap" | "live" | "summary";
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            from_seq: number;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            to_seq: number;
        };
        /**
         * Rewrite
         * @description A change to a window other than an append, such as the eviction of old messages.
         */
        Rewrite: [
            number,
            number,
            number
        ];
        /**
         * Explained
         * @description What became of a range of messages. `version` is that of the rewrite which led to this state,
         *         `reason` the limit that the window exceeded, or the kind of the request. A `recalled` message
         *         is quoted in the block before the message `question_seq`. The window's list has the
         *         `identifiers` and `notes` of these messages. Compression has saved `saved_tokens` in them.
         */
        Explained: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            from_seq: number;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            to_seq: number;
            /** @enum {string} */
            state: "blank" | "cleared" | "evicted" | "here" | "hidden" | "other_branch" | "partial" | "recalled" | "replaced" | "shortened" | "skipped" | "summarized" | "unknown";
            /** @description Version of the window. */
            version?: number;
            reason?: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            question_seq?: number;
            identifiers?: string[];
            notes?: string[];
            saved_tokens?: number;
        };
        /**
         * Omission
         * @description Something that is left out, changed or added for the model. `part` is its position in the
         *         message, or null for the whole message. With `setting`, it is a position in that setting.
         */
        Omission: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number | null;
            part: number | null;
            /**
             * @description The kind of change, for programs.
             * @enum {string}
             */
            code: "blank" | "cache_mark_changed" | "call_missing" | "citation_changed" | "converted" | "field_dropped" | "joined" | "media_over_limit" | "media_unreadable" | "media_unsupported" | "moved" | "part_dropped" | "placeholder_added" | "reasoning_dropped" | "renamed" | "result_missing" | "role_changed" | "superseded" | "tool_dropped" | "truncated";
            /** @description The reason, for people. Its wording may change. */
            why: string;
            /** @enum {string} */
            setting?: "instructions" | "tools";
        };
        /**
         * WaitingCall
         * @description A tool call that waits for its result. Append the result as
         *         `{"role": "tool", "tool_call_id": id, "content": …}`.
         */
        WaitingCall: {
            id: string;
            name: string;
            input: Record<string, unknown>;
        };
        /**
         * WindowResponse
         * @description The window, the input for the model. `over_budget` is true only if the messages that must
         *         stay exceed the budget. `instructions` and `tools` are the settings as they were given.
         */
        WindowResponse: {
            /** @description Version of the window. */
            version: number;
            last_seq: number;
            head_seq: number;
            /** @description Maximum size of the window in tokens. */
            token_budget: number;
            used_tokens: number;
            tokenizer: string;
            token_count: number;
            needs_compaction: boolean;
            over_budget: boolean;
            segments: components["schemas"]["Segment"][];
            prefix_hash: string;
            stable_through_seq: number;
            /** @description The version at which the window last changed other than by growing at its end, or 0 if it never has. */
            rewritten_version: number;
            /** @description The ranges of messages whose preceding content has changed since the model wrote them, as [first seq, last seq, version]. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            forced?: boolean;
            model?: string;
            model_family?: string;
            model_known?: boolean;
            warnings?: string[];
            explanation?: components["schemas"]["Explained"][];
            /** @description Only with an explanation: the messages whose thinking the model would reject, because the messages before them have changed. Every format but `parts` already leaves it out. */
            stale_thinking?: number[];
            /** @description Only with an explanation: the kind of cache breakpoints that the model takes, such as `anthropic`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            /** @description Only in a patch: identifies the resulting window. Send it as `base` with your next read. */
            base?: string;
            /** @description Only in a patch: the fields to reuse from the window that you have. A number means that you keep that many leading elements and append those in the patch. `true` means that the field is unchanged and was not sent. */
            keep?: {
                [key: string]: number | boolean;
            };
            messages: components["schemas"]["WindowItem"][];
            /** @description The system prompt: a text, or a list of text blocks. */
            instructions?: string | Record<string, unknown>[];
            /** @description Tool definitions in the shape of any SDK: a list, or an object by name. */
            tools?: Record<string, unknown>[] | {
                [key: string]: Record<string, unknown> | Record<string, unknown>[];
            };
        };
        /**
         * WindowItem
         * @description A message of the window. `seq` is null for summaries, which have `covers`, for markers of
         *         missing tool results, and for blocks of recalled messages, which have `metadata.recalled`.
         */
        WindowItem: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number | null;
            role: string;
            /** @description Objects with a string `type`, stored unchanged. */
            parts: components["schemas"]["Part"][];
            metadata: Record<string, unknown>;
            token_count: number;
            covers?: number[];
            usage?: components["schemas"]["MessageUsage"];
            /** @description Whether the middle of long parts was cut out. The history keeps the full text. */
            shortened?: boolean;
            /** @description Version of the window. */
            window_version?: number;
            /** @description Number of its first parts that answer a window which has changed since. */
            overtaken?: number;
            /** @description The seq of the message that this one follows, 0 for none. It is absent if that is the seq before its own. */
            parent?: number;
            /** @description How an SDK wrote the message, where the parts do not tell it. */
            source?: Record<string, unknown>;
            /** @description How often an append replaced the message, if it did. */
            revision?: number;
            id?: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            inserted_at?: string;
        };
        /**
         * Part
         * @description A part of a message. All parts have a `type`; the documentation lists the known types.
         */
        Part: {
            type: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * MessageUsage
         * @description The provider's token counts for the call that produced this message. `input_tokens` includes
         *         cached tokens, and `output_tokens` includes reasoning.
         */
        MessageUsage: {
            input_tokens: number;
            output_tokens: number;
            cache_read_tokens: number;
            cache_write_tokens: number;
            reasoning_tokens: number;
            model: string;
        };
        /**
         * Problem
         * @description The body of every error. `error` is a stable code for programs, `message` explains the
         *         solution, and `details` has the invalid field or the current state.
         */
        Problem: {
            error: string;
            message: string;
            details: Record<string, unknown>;
        };
        /**
         * MessagesResponse
         * @description A page of messages. `last_seq` is the newest seq of the context. `previous` is the
         *         `before_seq` of the page with older messages, `next` the `after_seq` of the page with newer
         *         ones; null if there are none. `head_seq` is the last message of the active branch.
         */
        MessagesResponse: {
            messages: components["schemas"]["Message"][];
            last_seq: number;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            previous: number | null;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            next: number | null;
            head_seq: number;
            /** @description By seq, for the messages of the page that have alternatives: the seqs of all messages with the same parent, oldest first. */
            siblings: {
                [key: string]: number[];
            };
        };
        /**
         * Message
         * @description A stored message.
         */
        Message: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            role: string;
            /** @description Objects with a string `type`, stored unchanged. */
            parts: components["schemas"]["Part"][];
            metadata: Record<string, unknown>;
            token_count: number;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            inserted_at: string;
            /** @description Version of the window. */
            window_version?: number;
            /** @description Number of its first parts that answer a window which has changed since. */
            overtaken?: number;
            /** @description The seq of the message that this one follows, 0 for none. It is absent if that is the seq before its own. */
            parent?: number;
            /** @description How an SDK wrote the message, where the parts do not tell it. */
            source?: Record<string, unknown>;
            /** @description How often an append replaced the message, if it did. */
            revision?: number;
            id?: string;
            pinned?: boolean;
            usage?: components["schemas"]["MessageUsage"];
            /** @description The message was erased, and has no content. */
            erased?: boolean;
            /** @description The message is hidden from the model, or cleared. */
            hidden?: boolean;
            /** @description Only in streams: the message has text that is not saved yet. */
            live?: boolean;
        };
        /**
         * AuditResponse
         * @description A page of events, the newest first. `next_cursor` is null on the last page.
         */
        AuditResponse: {
            events: components["schemas"]["AuditEventResponse"][];
            next_cursor: string | null;
        };
        /**
         * AuditEventResponse
         * @description An erasure or an administrative call. `subject` is the first half of the SHA-256 of a
         *         context's id, or of a selector. `outcome` is `ok`, or the code of an error.
         */
        AuditEventResponse: {
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            at: string;
            action: string;
            /** @enum {string} */
            cause: "request" | "restore" | "retention" | "selector";
            outcome: string;
            key_id?: string;
            key_name?: string;
            request_id?: string;
            subject?: string;
            target?: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq?: number;
            count?: number;
        };
        /**
         * ContextResponse
         * @description A context. `used_tokens` is the size of its window, counted by `tokenizer`, with the
         *         `instructions_tokens` and `tools_tokens` of its own settings or its policy's. Only GET, PUT and
         *         creation of one context return its own `instructions` and `tools`. Without the scope `read`
         *         these are absent, `metadata` is empty, and `preview` is null. `preview` is the start of the
         *         first user message with text. `last_message_at` is null without messages. The other settings
         *         are those of the last call, for which the window is made.
         */
        ContextResponse: {
            id: string;
            /** @enum {string} */
            status: "active" | "tombstoned";
            token_budget: number;
            trigger_ratio: number;
            target_ratio: number;
            policy: components["schemas"]["PolicyResponse"];
            tokenizer: string;
            metadata: Record<string, unknown>;
            version: number;
            revision: number;
            incarnation: string;
            last_seq: number;
            /** @description The last message of the active branch. */
            head_seq: number;
            archived_seq: number;
            used_tokens: number;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            created_at: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            updated_at: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            tombstoned_at: string | null;
            /** @description The total token usage of the messages on all branches, by model. */
            usage: {
                [key: string]: components["schemas"]["UsageSum"];
            };
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            last_message_at: string | null;
            preview: string | null;
            /** @description The context's own settings, which apply unless a request overrides them. A budget or tokenizer that comes from the model is omitted. */
            own_settings: Record<string, unknown>;
            model?: string;
            model_family?: string;
            model_known?: boolean;
            warnings?: string[];
            compaction?: components["schemas"]["CompactionResponse"];
            instructions_tokens?: number;
            tools_tokens?: number;
            /** @description The system prompt: a text, or a list of text blocks. */
            instructions?: string | Record<string, unknown>[];
            /** @description Tool definitions in the shape of any SDK: a list, or an object by name. */
            tools?: Record<string, unknown>[] | {
                [key: string]: Record<string, unknown> | Record<string, unknown>[];
            };
            /**
             * @description Time without a write after which a context is purged, such as `12h` or `30d`, or `forever`. The units are `s`, `min`, `h`, `d` and `w`.
             * @example 30d
             */
            retention?: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            expires_at?: string;
            /** @description The seq up to which clearing the context has hidden messages from the model. */
            cleared_seq?: number;
            /** @description The user's other contexts cannot recall the messages up to this seq, because a fact in the profile was forgotten or replaced. */
            withheld_seq?: number;
        };
        /**
         * PolicyResponse
         * @description The policy of a context.
         */
        PolicyResponse: {
            strategy?: string;
            config?: Record<string, unknown>;
            ref?: string;
            generation?: number;
            deleted?: boolean;
            recall?: components["schemas"]["Recall"];
        };
        /**
         * Recall
         * @description Brings back messages that have left the window, as a block of at most `tokens` before a
         *         user's message. `when` is `always`, `asked` (only for an append with `recall=true`) or `auto`,
         *         the default: if the best match outside the window scores more than `ratio` times as much as
         *         the best one in it. By default `tokens` follows the budget, and `ratio` is 1.5, or 1 from a
         *         budget of 8,000 on.
         *
         *         With `scope`, a key of the metadata such as `user`, it also searches the other contexts that
         *         have the same value there. The first question also gets that user's profile.
         *         A context with the metadata `"memory": false` stays out.
         */
        Recall: {
            when?: ("always" | "asked" | "auto") | null;
            tokens?: number | null;
            ratio?: number | null;
            scope?: string | null;
        };
        /**
         * UsageSum
         * @description Tokens as providers counted them. `input_tokens` includes those of the cache, and
         *         `output_tokens` includes the reasoning.
         */
        UsageSum: {
            input_tokens: number;
            output_tokens: number;
            cache_read_tokens: number;
            cache_write_tokens: number;
            reasoning_tokens: number;
        };
        /**
         * CompactionResponse
         * @description The newest run of a `summarize` or `webhook` policy. A `running` one ends at `until`.
         *         `failures` counts those since the last success; until `retry_at` no run begins.
         */
        CompactionResponse: {
            /** @enum {string} */
            state: "done" | "failed" | "running";
            covers: number[];
            failures: number;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            until?: string;
            last_error?: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            retry_at?: string;
        };
        /**
         * ContextsResponse
         * @description A page of contexts. `next_cursor` is null on the last page.
         */
        ContextsResponse: {
            contexts: components["schemas"]["ContextResponse"][];
            next_cursor: string | null;
        };
        /**
         * ErasedResponse
         * @description The erased message, and the version of the context. `forks` has the ids of the forks that
         *         were made at this message or a later one; the erasure does not change them. `forks_complete` is
         *         false if there may be more: the list was cut, a shard was unavailable, or the key lacks the
         *         scope `read`. `also_erased` has the results of history tools that quoted the message.
         */
        ErasedResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            /** @description Version of the window. */
            version: number;
            forks: string[];
            forks_complete: boolean;
            also_erased?: number[];
        };
        /**
         * ErasureResponse
         * @description The receipt for one erasure request. If it has a `next_cursor`, repeat the request with that
         *         cursor. The last receipt is `complete`, unless any receipt had `kept_profiles`.
         */
        ErasureResponse: {
            request_id: string;
            dry_run: boolean;
            complete: boolean;
            contexts: number;
            messages: number;
            ids: string[];
            next_cursor: string | null;
            /** @description The ids of profiles that stay, because contexts outside the prefix also use them. */
            kept_profiles: string[];
            /** @description What to do about `kept_profiles`. */
            advice?: string;
        };
        /**
         * LeaseResponse
         * @description The state of a lease.
         */
        LeaseResponse: {
            /** @enum {string} */
            status: "held" | "lost" | "stopped";
            /** @default false */
            followed: boolean;
            /** @default 0 */
            draft_seq: number;
        };
        /**
         * MessageMetadataResponse
         * @description All metadata of a message. Without the scope `read` it is empty.
         */
        MessageMetadataResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            metadata: Record<string, unknown>;
        };
        /**
         * Profile
         * @description What is remembered about a user, the oldest first. The context `context_id` stores it.
         */
        Profile: {
            context_id: string;
            entries: components["schemas"]["ProfileEntry"][];
            /** @description The maximum total length of all entries, in characters. */
            chars_max: number;
        };
        /**
         * ProfileEntry
         * @description A fact about a user. `sources` lists the contexts in which this fact or an earlier version
         *         was written, each with its newest message at that time. The fact is erased if one of these
         *         contexts is purged, or a message up to that one is erased.
         */
        ProfileEntry: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            id: number;
            text: string;
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            inserted_at: string;
            sources: components["schemas"]["Source"][];
        };
        /**
         * Source
         * @description Identifies a message in a context. A fact in a profile may come from this message or any
         *         earlier one.
         */
        Source: {
            context_id: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
        };
        /**
         * PolicyPreviewResponse
         * @description A conversation replayed under its present settings (`before`) and under the new ones. Of a
         *         very long conversation only the newest messages are replayed, from `from_seq` on.
         */
        PolicyPreviewResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            from_seq: number;
            last_seq: number;
            before: components["schemas"]["PolicyTrialResponse"];
            after: components["schemas"]["PolicyTrialResponse"];
        };
        /**
         * PolicyTrialResponse
         * @description The result of replaying a conversation under some settings: the size of its final window, and
         *         the messages that are left out (`leaves`).
         */
        PolicyTrialResponse: {
            used_tokens: number;
            over_budget: boolean;
            /** @description Ranges of messages: [from_seq, to_seq], inclusive. */
            leaves: [
                number,
                number
            ][];
            /** @description The messages that have left the window but are covered by a summary or another replacement. */
            summarized: [
                number,
                number
            ][];
            /** @description How often the window changed other than by growing at its end. */
            rewrites: number;
            /** @description The share of all input tokens that a prompt cache could serve from the previous call. */
            stable_share: number;
            window?: components["schemas"]["FormattedWindow"] | components["schemas"]["WindowResponse"];
        };
        /**
         * KeyResponse
         * @description An API key without its secret. With an empty `prefix` it can use all contexts. A limit is
         *         null if there is none.
         */
        KeyResponse: {
            id: string;
            name: string;
            scopes: string[];
            prefix: string;
            requests_per_second: number | null;
            storage_bytes: number | null;
            /** @description Maximum number of open streams on each node, and of running answers in each gateway. */
            streams_max: number | null;
            refused: components["schemas"]["KeyErrors"];
            usage?: components["schemas"]["KeyUsage"];
        };
        /**
         * KeyErrors
         * @description The number of 429 responses to an API key on all nodes, since the responding node started.
         */
        KeyErrors: {
            rate_limited: number;
            storage_limit_exceeded: number;
        };
        /**
         * KeyUsage
         * @description The amount of data under an API key's prefix, whichever key wrote it. Deleted contexts count
         *         until they are purged. `storage_bytes` is the size of one uncompressed copy.
         */
        KeyUsage: {
            contexts: number;
            messages: number;
            storage_bytes: number;
        };
        /**
         * SearchResponse
         * @description The results, the best first. `complete` is false if some messages were not searched: there
         *         are too many contexts, or the index is still being built.
         */
        SearchResponse: {
            results: components["schemas"]["SearchResult"][];
            complete: boolean;
            /**
             * @description Whether the search also used embeddings. `partial`: only for some messages. `unavailable`: the embedding model failed or timed out.
             * @enum {string}
             */
            embeddings: "complete" | "off" | "partial" | "unavailable";
        };
        /**
         * SearchResult
         * @description A message that matches. `role`, `snippet` and `inserted_at` are null if only the archive has
         *         the message, and it cannot be read now.
         */
        SearchResult: {
            context_id: string;
            /** @description The seq of the matching message. It is 0, with the role `title`, if the context's title matches. */
            seq: number;
            /** @description The relevance, where higher is better. Scores are comparable only within one response. */
            score: number;
            role: string | null;
            /** @description An excerpt around the match, as plain text. Escape it for HTML. */
            snippet: string | null;
            /** @description The matches in `snippet`, as [start, end) in Unicode code points. */
            highlights: [
                number,
                number
            ][];
            /**
             * Format: date-time
             * @description RFC 3339, UTC, with milliseconds.
             */
            inserted_at: string | null;
        };
        /**
         * ShardMap
         * @description The leaders of all shards, as far as one node knows.
         */
        ShardMap: {
            shards: number;
            nodes: components["schemas"]["MappedNode"][];
        };
        /**
         * MappedNode
         * @description A node that clients may call.
         */
        MappedNode: {
            name: string;
            id: string;
            url: string;
            shards: number[];
        };
        /**
         * StopResponse
         * @description The number of answers that were stopped.
         */
        StopResponse: {
            stopped: number;
        };
        /**
         * TicketResponse
         * @description A short-lived ticket for one stream, for clients that cannot set headers. Send it as
         *         `?ticket=`.
         */
        TicketResponse: {
            ticket: string;
            expires_in_s: number;
        };
        /**
         * UsageResponse
         * @description A report of token usage. `summaries` is the part of `total` that policies spent on summaries.
         *         `days` have names such as 2026-05-03, oldest first. `models` and `keys` list the 100 with the
         *         most input tokens; the key without a name is the store itself.
         */
        UsageResponse: {
            total: components["schemas"]["UsageRow"];
            summaries: components["schemas"]["UsageRow"];
            days: components["schemas"]["UsageRow"][];
            models: components["schemas"]["UsageRow"][];
            keys: components["schemas"]["UsageRow"][];
        };
        /**
         * UsageRow
         * @description The total token usage of a group of model calls. `left_out_tokens` counts the tokens of
         *         history that their windows left out.
         */
        UsageRow: {
            input_tokens: number;
            output_tokens: number;
            cache_read_tokens: number;
            cache_write_tokens: number;
            reasoning_tokens: number;
            name: string;
            calls: number;
            left_out_tokens: number;
        };
        /**
         * VersionResponse
         * @description The version of the window after a change. `repaired` means that half a surrogate pair in a
         *         text was replaced by U+FFFD.
         */
        VersionResponse: {
            /** @description Version of the window. */
            version: number;
            repaired?: boolean;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type AppendResponse = components['schemas']['AppendResponse'];
export type RecallResponse = components['schemas']['RecallResponse'];
export type FormattedWindow = components['schemas']['FormattedWindow'];
export type Segment = components['schemas']['Segment'];
export type Rewrite = components['schemas']['Rewrite'];
export type Explained = components['schemas']['Explained'];
export type Omission = components['schemas']['Omission'];
export type WaitingCall = components['schemas']['WaitingCall'];
export type WindowResponse = components['schemas']['WindowResponse'];
export type WindowItem = components['schemas']['WindowItem'];
export type Part = components['schemas']['Part'];
export type MessageUsage = components['schemas']['MessageUsage'];
export type Problem = components['schemas']['Problem'];
export type MessagesResponse = components['schemas']['MessagesResponse'];
export type Message = components['schemas']['Message'];
export type AuditResponse = components['schemas']['AuditResponse'];
export type AuditEventResponse = components['schemas']['AuditEventResponse'];
export type ContextResponse = components['schemas']['ContextResponse'];
export type PolicyResponse = components['schemas']['PolicyResponse'];
export type Recall = components['schemas']['Recall'];
export type UsageSum = components['schemas']['UsageSum'];
export type CompactionResponse = components['schemas']['CompactionResponse'];
export type ContextsResponse = components['schemas']['ContextsResponse'];
export type ErasedResponse = components['schemas']['ErasedResponse'];
export type ErasureResponse = components['schemas']['ErasureResponse'];
export type LeaseResponse = components['schemas']['LeaseResponse'];
export type MessageMetadataResponse = components['schemas']['MessageMetadataResponse'];
export type Profile = components['schemas']['Profile'];
export type ProfileEntry = components['schemas']['ProfileEntry'];
export type Source = components['schemas']['Source'];
export type PolicyPreviewResponse = components['schemas']['PolicyPreviewResponse'];
export type PolicyTrialResponse = components['schemas']['PolicyTrialResponse'];
export type KeyResponse = components['schemas']['KeyResponse'];
export type KeyErrors = components['schemas']['KeyErrors'];
export type KeyUsage = components['schemas']['KeyUsage'];
export type SearchResponse = components['schemas']['SearchResponse'];
export type SearchResult = components['schemas']['SearchResult'];
export type ShardMap = components['schemas']['ShardMap'];
export type MappedNode = components['schemas']['MappedNode'];
export type StopResponse = components['schemas']['StopResponse'];
export type TicketResponse = components['schemas']['TicketResponse'];
export type UsageResponse = components['schemas']['UsageResponse'];
export type UsageRow = components['schemas']['UsageRow'];
export type VersionResponse = components['schemas']['VersionResponse'];
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
