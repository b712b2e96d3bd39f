/** Types of the HTTP API. scripts/types.mjs makes this file. */

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /**
         * AppendResponse
         * @description The result of an append. `seq` is the seq of the last appended message. Some fields appear
         *         only in certain cases:
         *
         *         - `first_seq` and `last_seq`: a batch was appended.
         *         - `token_budget` and `tokenizer`: the request had `create=true`.
         *         - `window`: the request asked for the window. `window_error` replaces it if that read failed.
         *         - `forced`: the window was full before a summary arrived, so the node dropped messages from it.
         *         - `repaired`: a text had half a UTF-16 surrogate pair, which was replaced by U+FFFD.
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
             * @description The status of the lease, the lock on answering a question, that the request named in its `Context-Lease` header. It is missing if the messages were appended but the lease could not be updated.
             * @enum {string}
             */
            lease?: "held" | "lost" | "stopped";
            /** @description The appended messages as they were stored, and any later messages on any branch. Ask for them with `Prefer: return=representation`. The field is missing if the messages have files or cannot be read now. */
            page?: components["schemas"]["MessagesResponse"];
        };
        /**
         * RecallResponse
         * @description The older messages that an append has quoted in the window to help answer the user's
         *         question, and their size in tokens. If there are none, `skipped` says why. Returned only to API
         *         keys with the scope `read`.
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
             * @description Whether some of the user's other contexts could not be searched, because they kept changing or their shard was slow or unavailable.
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
         * @description The window as arguments for a provider's SDK, with facts such as its token count. It is ready
         *         to send if no tool result is missing (`waits_for` is empty) and the last message is not the
         *         assistant's (`ends_with`).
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
            /** @description The messages whose stored reasoning may be invalid, because the window before them changed after the model wrote them. Each entry is [first seq, last seq, version of the change]. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            forced?: boolean;
            model?: string;
            model_family?: string;
            model_known?: boolean;
            warnings?: string[];
            explanation?: components["schemas"]["Explained"][];
            /** @description The seqs of the messages whose reasoning the model would reject, because the messages before them have changed. Every format except `parts` already omits that reasoning. Present only if you read with `explain`. */
            stale_thinking?: number[];
            /** @description Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`. Present only if you read with `explain`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            /** @description Identifies this window. Send it as `base` with your next read to get only what has changed. Present only if this request had a `base` too. */
            base?: string;
            /** @description If you asked only for the changes since your last window, what to reuse from each field of that window. A number means: keep that many leading elements, and append those in this response. `true` means that the field is unchanged and was not sent. */
            keep?: {
                [key: string]: number | boolean;
            };
            omitted: components["schemas"]["Omission"][];
            /** @description The ids of the tool calls that have no result yet, spelled as in this window's messages. */
            waits_for: string[];
            /** @description The tool calls at the end of the window that have no result yet. */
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
         * @description A range of messages, and how the window represents them: as themselves (`live`), by a
         *         `summary`, or not at all (`gap`).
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
         * @description Explains why a range of messages is in the window, or missing from it.
         *
         *         The messages got their `state` at `version`. `reason` names the exceeded limit or the request
         *         that caused this. A `recalled` message is quoted before the user message `question_seq`.
         *         `identifiers` and `notes` are what the window still keeps of these messages, and `saved_tokens`
         *         is what compressing them has saved.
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
         * @description One difference between the stored chat and what the model gets, such as a file left out
         *         because the format does not support it. `seq` is the affected message, and `part` is the index
         *         in its content, or null for the whole message. If `setting` is present, `part` is an index in
         *         the instructions or tools instead.
         */
        Omission: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number | null;
            part: number | null;
            /**
             * @description A machine-readable code for what was left out or changed, such as `media_unsupported`.
             * @enum {string}
             */
            code: "blank" | "cache_mark_changed" | "call_missing" | "citation_changed" | "converted" | "field_dropped" | "joined" | "media_over_limit" | "media_unreadable" | "media_unsupported" | "moved" | "part_dropped" | "placeholder_added" | "reasoning_dropped" | "renamed" | "result_missing" | "role_changed" | "superseded" | "tool_dropped" | "truncated";
            /** @description A human-readable reason why the content was left out or changed. Its wording may change. */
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
         * @description The window, the input for the model, in the store's own message format. `over_budget` is true
         *         if even the messages that cannot be dropped, such as pinned ones, exceed the token budget.
         *         `instructions` and `tools` are returned exactly as the app set them.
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
            /** @description The messages whose stored reasoning may be invalid, because the window before them changed after the model wrote them. Each entry is [first seq, last seq, version of the change]. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            forced?: boolean;
            model?: string;
            model_family?: string;
            model_known?: boolean;
            warnings?: string[];
            explanation?: components["schemas"]["Explained"][];
            /** @description The seqs of the messages whose reasoning the model would reject, because the messages before them have changed. Every format except `parts` already omits that reasoning. Present only if you read with `explain`. */
            stale_thinking?: number[];
            /** @description Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`. Present only if you read with `explain`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            /** @description Identifies this window. Send it as `base` with your next read to get only what has changed. Present only if this request had a `base` too. */
            base?: string;
            /** @description If you asked only for the changes since your last window, what to reuse from each field of that window. A number means: keep that many leading elements, and append those in this response. `true` means that the field is unchanged and was not sent. */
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
         * @description A message in the window. `seq` is null if it is not a message of the history, but one of
         *         these: a summary (`covers` has the seqs that it replaces), a stand-in for a missing tool result,
         *         or a quotation of old messages (marked by `metadata.recalled`).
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
            /** @description Whether long content of this message had its middle cut out to fit the window. The history keeps the full text. */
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
         * @description One piece of a message's content, such as a text, a file or a tool call. Its other fields
         *         depend on its `type`.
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
         * @description A page of messages. To get older messages, pass `previous` as `before_seq`; to get newer
         *         ones, pass `next` as `after_seq`. Each is null if there are no more. `last_seq` is the context's
         *         newest message. `head_seq` is the last message of the active branch, which differs if the user
         *         has switched back to an earlier version of the chat.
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
         * @description A page of the audit trail, newest event first. `next_cursor` is null on the last page.
         */
        AuditResponse: {
            events: components["schemas"]["AuditEventResponse"][];
            next_cursor: string | null;
        };
        /**
         * AuditEventResponse
         * @description An entry in the audit trail, which records an erasure or an administrative call. `subject`
         *         identifies the affected data without revealing it: it is the first half of the SHA-256 of the
         *         context id, or of the filter that selected a user's contexts. `outcome` is `ok`, or an error
         *         code.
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
         * @description A context's settings, counters and times. The settings are those in force, which the last
         *         call may have overridden.
         *
         *         `used_tokens` is the size of the window, including `instructions_tokens` and `tools_tokens`.
         *         `preview` is the start of the first user message with text. `last_message_at` is null without
         *         messages. `instructions` and `tools` are returned only when you get, put or create a single
         *         context. For an API key without the scope `read` they are absent, `metadata` is empty, and
         *         `preview` is null.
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
            /** @description Messages up to this seq are never quoted in the user's other chats, because they may mention a remembered fact that has since been deleted or corrected. */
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
         * @description Settings for recall: when a user writes, the store searches the messages that have left the
         *         window, and quotes the best matches before the user's message.
         *
         *         `tokens` limits the quotes, and by default follows the budget. `when` is `always`, `asked` (only
         *         for an append with `recall=true`) or `auto`, the default. `auto` recalls if the best match
         *         outside the window scores more than `ratio` times the best match inside. `ratio` defaults to
         *         1.5, or to 1 for budgets of 8,000 and more.
         *
         *         `scope` names a metadata field, such as `user`. Contexts with the same value in that field are
         *         searched too, and a chat's first question also gets the facts remembered about that user. A
         *         context opts out with the metadata `"memory": false`.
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
         * @description The status of a context's latest call to its summarizer or webhook. A `running` call times
         *         out at `until`. `failures` counts the failed calls since the last success, and the next call
         *         waits until `retry_at`.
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
         * @description The result of erasing a message.
         *
         *         `forks` lists the contexts that were forked from this one and may still have a copy.
         *         `forks_complete` is false if there may be more, because the list was too long, a shard was
         *         unavailable, or the API key lacks the scope `read`. `also_erased` has the seqs of tool results
         *         that quoted the message and were erased with it.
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
         * @description The result of one request to erase a user's contexts. If it has a `next_cursor`, repeat the
         *         request with that cursor to erase the rest. `complete` is true in the last response, unless some
         *         remembered facts about users had to stay (see `kept_profiles` in each response).
         */
        ErasureResponse: {
            request_id: string;
            dry_run: boolean;
            complete: boolean;
            contexts: number;
            messages: number;
            ids: string[];
            next_cursor: string | null;
            /** @description The ids of the profiles (remembered facts about a user) that were not erased, because contexts outside the requested id prefix also use them. */
            kept_profiles: string[];
            /** @description Instructions for finishing the erasure, if some remembered facts about users had to stay (`kept_profiles`). */
            advice?: string;
        };
        /**
         * LeaseResponse
         * @description Tells the writer of a streaming answer whether it may go on writing, and whether anyone is
         *         watching.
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
         * @description A message's complete metadata after a change. It is empty if the API key lacks the scope
         *         `read`.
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
         * @description A remembered fact about a user. `sources` lists the chats in which the fact was written or
         *         corrected, each with the seq that the chat had reached. Purging such a chat, or erasing a
         *         message up to that seq, erases the fact too.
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
         * @description A message from which something was copied or learned. As the source of a remembered fact
         *         about a user, it stands for the whole conversation up to that message.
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
            /** @description Maximum number of streams that this API key may have open on each node. Each gateway applies the same limit to the key's concurrent model calls. */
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
         * @description The amount of data in all contexts that an API key can access, whichever key wrote it.
         *         Deleted contexts count until they are permanently erased. `storage_bytes` is measured before
         *         compression and replication.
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
         * @description A short-lived token that opens a context's stream without an API key, for clients that cannot
         *         set headers. Send it as `?ticket=`.
         */
        TicketResponse: {
            ticket: string;
            expires_in_s: number;
        };
        /**
         * UsageResponse
         * @description A report of the tokens that model calls have used. `summaries` is the part of `total` that
         *         was spent on summarizing chats. `days` has a row for each date, such as 2026-05-03, oldest
         *         first. `models` and `keys` list the 100 models and API keys with the most input tokens. In
         *         `keys`, the row with an empty name counts the store's own model calls.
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
