/** Types of the HTTP API. scripts/types.mjs makes this file. */

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /**
         * AccountUsageResponse
         * @description The answers and tokens of a period.
         */
        AccountUsageResponse: {
            total: components["schemas"]["AccountRow"];
            /** @description The heaviest first: by cost, then by tokens, then by answers. */
            rows: components["schemas"]["AccountRow"][];
            /** @description Whether `limit` has cut the rows. */
            has_more: boolean;
            limits: components["schemas"]["LimitStatus"][];
        };
        /**
         * AccountRow
         * @description What an account, a user, a model or a day has used.
         */
        AccountRow: {
            /** @description Empty for the unnamed account, and for senders whom the app has not named. */
            name: string;
            /** @description The answers that have counted. An answer whose model has reported nothing yet is listed under the chat's model. */
            answers: number;
            /** @description The input that providers have reported, including cached tokens. */
            input_tokens: number;
            /** @description The output that providers have reported, including reasoning. */
            output_tokens: number;
            /** @description The part of `input_tokens` that was read from a prompt cache. */
            cache_read_tokens: number;
            /** @description The part of `input_tokens` that was written to a prompt cache. */
            cache_write_tokens: number;
            /** @description The part of `output_tokens` that was reasoning. */
            reasoning_tokens: number;
            /** @description The node's own count of the input, from messages with `usage_estimated`. It is not part of `input_tokens`, and a later report replaces it. */
            estimated_input_tokens: number;
            /** @description The node's own count of the output of those messages. */
            estimated_output_tokens: number;
            /** @description All input and output, with the estimates. A limit on tokens counts these. */
            tokens: number;
            /** @description With `prices`: the cost of the reported and the estimated tokens. A limit on cost counts this. */
            cost?: number;
            /** @description The tenant of an account or a user, if it is not the one that was asked for. */
            prefix?: string;
        };
        /**
         * LimitStatus
         * @description A limit, and how much of it is used.
         */
        LimitStatus: {
            answers?: number;
            /** @description Input and output tokens together. */
            tokens?: number;
            /** @description In the currency of `prices`. */
            cost?: number;
            /**
             * Format: date-time
             * @description The start of the period. It is rounded down to a quarter of an hour.
             */
            since: string;
            /**
             * @description Whether the limit is for the whole account. By default it is for each sender.
             * @default false
             */
            shared: boolean;
            used: number;
            /** @description How much remains. It is never negative. */
            left: number;
        };
        /**
         * AppendResponse
         * @description The result of an append.
         */
        AppendResponse: {
            /** @description The seq of the last appended message. */
            seq: number;
            /** @description Version of the window. */
            version: number;
            token_estimate: number;
            /** @description Present if the request had `create=true`. */
            token_budget?: number;
            /** @description Present if the request had `create=true`. */
            tokenizer?: string;
            /** @description After a batch: the seq of its first message. */
            first_seq?: number;
            /** @description After a batch: the seq of its last message. */
            last_seq?: number;
            /** @description Present if the window overflowed while waiting for a summary, so that messages were evicted. */
            forced?: boolean;
            /** @description Present if invalid Unicode (a lone surrogate) in a message was replaced with U+FFFD. */
            repaired?: boolean;
            recall?: components["schemas"]["RecallResponse"];
            /** @description Present if the request asked for the window. */
            window?: components["schemas"]["FormattedWindow"] | components["schemas"]["WindowResponse"];
            /** @description Present if the append succeeded, but the requested window could not be read. */
            window_error?: components["schemas"]["Problem"];
        };
        /**
         * RecallResponse
         * @description Lists the older messages that the store found and quoted in the window to help answer a new
         * user message. `tokens` is the size of the quotes. If nothing was quoted, `skipped` says why.
         * Returned only to API keys with the scope `read`.
         */
        RecallResponse: {
            seqs: number[];
            tokens: number;
            /** @enum {string} */
            skipped?: "archive_unavailable" | "no_match" | "no_room" | "not_needed" | "search_failed" | "search_off" | "timeout";
            /**
             * @description Whether embeddings were used, in addition to keywords, to find older messages that are relevant to the user's question. Present only if the node has an embedding model.
             * @enum {string}
             */
            embeddings?: "complete" | "off" | "partial" | "unavailable";
            /**
             * @description The ids of the user's other chats from which messages were quoted in this chat's window.
             * @default []
             */
            other_contexts: string[];
            /**
             * @description True if recall could not search all of the user's other chats. A chat is skipped if it keeps changing, or if its shard is slow or unavailable.
             * @default false
             */
            partial: boolean;
            /**
             * @description Whether the facts remembered about the user were added to the window. `no_room` means that they did not all fit, so none were added.
             * @enum {string}
             */
            profile?: "added" | "no_room";
        };
        /**
         * FormattedWindow
         * @description The window, converted to the request arguments of an LLM provider's SDK, plus details such as
         * its token count.
         *
         * Check two fields before sending it to the model. `waits_for` lists the tool calls that still
         * need a result, and should be empty. `ends_with` is the role of the last message, and should not
         * be `assistant`.
         */
        FormattedWindow: {
            /** @description Version of the window. */
            version: number;
            /** @description The seq of the newest message, on any branch. */
            last_seq: number;
            /** @description The seq of the last message of the active branch. */
            head_seq: number;
            /** @description Maximum size of the window in tokens. */
            token_budget: number;
            /** @description The size of the window in tokens, including its instructions and tools. */
            used_tokens: number;
            /** @description The tokenizer that has counted the tokens. */
            tokenizer: string;
            /** @description The same as `used_tokens`. */
            token_count: number;
            /** @description Whether the window is above its trigger and can still shrink. */
            needs_compaction: boolean;
            /** @description Whether even the messages that must stay exceed the token budget. */
            over_budget: boolean;
            /** @description How the window represents each range of messages. Messages of other branches are in a `gap`. */
            segments: components["schemas"]["Segment"][];
            /** @description The SHA-256 of the window up to `stable_through_seq`. */
            prefix_hash: string;
            /** @description The seq that was newest when the window last changed other than at its end. */
            stable_through_seq: number;
            /** @description The context's version number when content already in the window last changed, for example because old messages were dropped. It is 0 if messages have only ever been appended. */
            rewritten_version: number;
            /** @description Where the window has changed other than by appends, for example because a summary replaced old messages. Each entry is `[first seq, last seq, version]`. It means that the text preceding those messages may have changed in that version of the window. Some providers reject the model's reasoning blocks in such messages. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            /** @description Whether the node had to evict messages to keep the budget, while the window was waiting for a summary. */
            forced?: boolean;
            model?: string;
            model_family?: string;
            /** @description Whether the node knows the name of the model that gets the window. */
            model_known?: boolean;
            /** @description What you should check, such as summaries that fail. */
            warnings?: string[];
            /** @description Why each range of messages is in the window or not. Present only if you read with `explain`. */
            explanation?: components["schemas"]["Explained"][];
            /** @description The seqs of messages with outdated reasoning (thinking) blocks. Present only if you read the window with `explain`. The model would reject these blocks, because the messages before them have changed. Only Context Store's own format (`format=parts`) still includes them. */
            stale_thinking?: number[];
            /** @description Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`. Present only if you read with `explain`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            passages_tokens?: number;
            /** @description Present only if you read with `for_seq`. */
            sent?: components["schemas"]["SentView"];
            /** @description Identifies this window. Send it as `base` with your next read to get only what has changed. Present only if the request has the `base` parameter, so start with `base=none`. */
            base?: string;
            /** @description If you asked only for the changes since your last read, this says how to rebuild each field of the window. For example, `{"messages": 8, "tools": true}` means: keep your first 8 messages, append those in this response, and reuse your `tools` unchanged. */
            keep?: {
                [key: string]: number | boolean;
            };
            omitted: components["schemas"]["Omission"][];
            /** @description The ids of the tool calls that have no result yet. They match the ids used in this response's messages. */
            waits_for: string[];
            /** @description The tool calls at the end of the window that have no result yet. */
            waiting_calls: components["schemas"]["WaitingCall"][];
            /** @enum {string} */
            ends_with: "" | "assistant" | "system" | "user";
            /** @description The window's messages. The format `openai-responses` uses `input` instead, and `gemini` uses `contents`. */
            messages?: Record<string, unknown>[];
            /** @description The system prompt, in the formats `anthropic` and `bedrock`. */
            system?: string | Record<string, unknown>[];
            /** @description In the format `anthropic`, the container of a program that waits for the app's tools. */
            container?: string;
            /** @description The messages, in the format `openai-responses`. */
            input?: Record<string, unknown>[];
            /** @description The messages, in the format `gemini`. */
            contents?: Record<string, unknown>[];
            /** @description The system prompt, in the format `gemini`. */
            system_instruction?: Record<string, unknown> | null;
            /** @description For `bedrock`. */
            toolConfig?: Record<string, unknown>;
            /** @description The system prompt. This field is used only with `format=openai-responses`. */
            instructions?: string;
            /** @description Tool definitions in the shape of any SDK: a list, or an object by name. */
            tools?: Record<string, unknown>[] | {
                [key: string]: Record<string, unknown> | Record<string, unknown>[];
            };
        };
        /**
         * Segment
         * @description A range of messages, and how the window represents them: as themselves (`live`), by a
         * `summary`, or not at all (`gap`).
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
         * - `state`: what happened to the messages.
         * - `version`: the window version in which it happened.
         * - `reason`: the limit or request that caused it.
         * - `question_seq`: the user message for which recall brought them back.
         * - `identifiers`: values, such as ids and URLs, that the window kept when the messages
         *   were dropped or shortened.
         * - `notes`: sentences that the window kept from them.
         * - `saved_tokens`: the tokens saved by compressing them.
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
         * SentView
         * @description Describes the step of an answer whose request a window is.
         */
        SentView: {
            /** @description The message for which the node has made this request. */
            seq: number;
            /** @description Whether this is all that the node gave your app for the step that you have named. If not, `warnings` has the reason. */
            exact: boolean;
            /** @description The format in which your app has read it. */
            format?: string | null;
            /**
             * @description The messages that were erased or have got other content since.
             * @default []
             */
            changed: number[];
        };
        /**
         * Omission
         * @description Describes content that was left out of the window or changed, such as a file that the
         * requested format does not support.
         *
         * If the content is in a message, `seq` identifies the message. `part` is the index of the content
         * block, or null for the whole message.
         *
         * If it is in the context's `instructions` or `tools`, `setting` says which of the two, and `part`
         * is its index there.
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
         * `{"role": "tool", "tool_call_id": id, "content": …}`.
         */
        WaitingCall: {
            id: string;
            name: string;
            input: Record<string, unknown>;
        };
        /**
         * WindowResponse
         * @description The window, the input for the model, in the store's own message format. `over_budget` is true
         * if even the messages that cannot be dropped, such as pinned ones, exceed the token budget.
         * `instructions` and `tools` are returned exactly as the app set them.
         */
        WindowResponse: {
            /** @description Version of the window. */
            version: number;
            /** @description The seq of the newest message, on any branch. */
            last_seq: number;
            /** @description The seq of the last message of the active branch. */
            head_seq: number;
            /** @description Maximum size of the window in tokens. */
            token_budget: number;
            /** @description The size of the window in tokens, including its instructions and tools. */
            used_tokens: number;
            /** @description The tokenizer that has counted the tokens. */
            tokenizer: string;
            /** @description The same as `used_tokens`. */
            token_count: number;
            /** @description Whether the window is above its trigger and can still shrink. */
            needs_compaction: boolean;
            /** @description Whether even the messages that must stay exceed the token budget. */
            over_budget: boolean;
            /** @description How the window represents each range of messages. Messages of other branches are in a `gap`. */
            segments: components["schemas"]["Segment"][];
            /** @description The SHA-256 of the window up to `stable_through_seq`. */
            prefix_hash: string;
            /** @description The seq that was newest when the window last changed other than at its end. */
            stable_through_seq: number;
            /** @description The context's version number when content already in the window last changed, for example because old messages were dropped. It is 0 if messages have only ever been appended. */
            rewritten_version: number;
            /** @description Where the window has changed other than by appends, for example because a summary replaced old messages. Each entry is `[first seq, last seq, version]`. It means that the text preceding those messages may have changed in that version of the window. Some providers reject the model's reasoning blocks in such messages. */
            rewrites?: components["schemas"]["Rewrite"][];
            over_budget_reason?: string | null;
            /** @description Whether the node had to evict messages to keep the budget, while the window was waiting for a summary. */
            forced?: boolean;
            model?: string;
            model_family?: string;
            /** @description Whether the node knows the name of the model that gets the window. */
            model_known?: boolean;
            /** @description What you should check, such as summaries that fail. */
            warnings?: string[];
            /** @description Why each range of messages is in the window or not. Present only if you read with `explain`. */
            explanation?: components["schemas"]["Explained"][];
            /** @description The seqs of messages with outdated reasoning (thinking) blocks. Present only if you read the window with `explain`. The model would reject these blocks, because the messages before them have changed. Only Context Store's own format (`format=parts`) still includes them. */
            stale_thinking?: number[];
            /** @description Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`. Present only if you read with `explain`. */
            cache_breakpoints?: string;
            instructions_tokens?: number;
            tools_tokens?: number;
            passages_tokens?: number;
            /** @description Present only if you read with `for_seq`. */
            sent?: components["schemas"]["SentView"];
            /** @description Identifies this window. Send it as `base` with your next read to get only what has changed. Present only if the request has the `base` parameter, so start with `base=none`. */
            base?: string;
            /** @description If you asked only for the changes since your last read, this says how to rebuild each field of the window. For example, `{"messages": 8, "tools": true}` means: keep your first 8 messages, append those in this response, and reuse your `tools` unchanged. */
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
         * @description A message in the window.
         *
         * It is usually a message from the chat's history. Otherwise its `seq` is null, and it is one of
         * these:
         *
         * - A summary of older messages, whose seqs are given in `covers`.
         * - A placeholder for a missing tool result.
         * - Earlier messages quoted by recall, marked by `metadata.recalled`.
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
            /** @description Who wrote this user message, such as `user (Ann)`, if the window has several speakers. Other formats put it into a label around the message's content. */
            said_by?: string;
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
            step_of?: components["schemas"]["StepOf"];
            /** @description The seq of the message that it was copied from, and is erased with. */
            copy_of?: number;
        };
        /**
         * Part
         * @description One piece of a message's content, such as a text, a file or a tool call. Its other fields
         * depend on its `type`.
         */
        Part: {
            type: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * MessageUsage
         * @description The provider's token counts for the call that produced this message. `input_tokens` includes
         * cached tokens, and `output_tokens` includes reasoning.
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
         * StepOf
         * @description Names the answer that a turn has written a message for. It outlives the message's erasure,
         * and no change of the metadata reaches it.
         */
        StepOf: {
            /** @description The id of the first user message that the answer replies to. */
            turn: string;
            /** @description The id of the last user message that it replies to, if there are several. */
            joined?: string | null;
            /** @description The caller's name for a regenerated answer. */
            regenerate?: string | null;
            /** @description In a chat with members: who has asked. An erased message does not keep this field. */
            user?: string | null;
            /**
             * @description Whether the message only repeats the calls of that answer, which was withdrawn.
             * @default false
             */
            kept: boolean;
        };
        /**
         * Problem
         * @description The body of every error response.
         */
        Problem: {
            /** @description A stable code for your program. */
            error: string;
            /** @description Tells a person what went wrong, and how to fix it. */
            message: string;
            /** @description Further data, such as the name of an invalid field. */
            details: Record<string, unknown>;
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
         * @description An entry in the audit trail, which records an erasure or an administrative call. `outcome` is
         * `ok` or an error code.
         *
         * `subject` is a hash of the affected context's id, so that the trail does not reveal the id
         * itself. If a filter selected many contexts, the filter is hashed instead. The hash is the first
         * half of a SHA-256 digest.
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
         * ChatChangesResponse
         * @description The changes of a user's chats.
         */
        ChatChangesResponse: {
            user: string;
            /** @description Whether the changes are unknown. Load the list again then. */
            reset: boolean;
            /** @description The rows that are new or may have changed, whatever their own fields are. */
            chats: components["schemas"]["ChatRow"][];
            /** @description The ids of the chats that have left the list. */
            gone: string[];
            since: string;
        };
        /**
         * ChatRow
         * @description A chat as one user's list shows it. It is safe to send to that user's browser.
         */
        ChatRow: {
            id: string;
            /** @description Tells the chat from others that have had its id. */
            incarnation: string;
            /** @description The chat's name, as in `GET /v1/contexts/{id}`. */
            title: string | null;
            /**
             * Format: date-time
             * @description When its last message was written, or else when it was created. A list has the newest first, and equal times in the order of the ids.
             */
            time: string;
            /**
             * @description What this user is to the chat.
             * @enum {string}
             */
            role: "member" | "owner";
            /** @enum {string} */
            visibility: "private" | "public";
            /**
             * @description `running` while an answer is being written or a user message waits for one, `waiting` while a paused answer waits for a decision of this user, and otherwise `idle`.
             * @enum {string}
             */
            state: "idle" | "running" | "waiting";
            /** @description Whether the chat has news that this user has not marked as read. */
            unread: boolean;
            /** @description It grows when an answer ends or a person writes in a shared chat. Send it as `read_seq` to mark the chat as read. */
            news_seq: number;
            /** @description This user's own fields. */
            own: {
                [key: string]: string | boolean | number | (string | boolean | number)[];
            };
        };
        /**
         * ChatListResponse
         * @description One page of a user's chats, the newest first.
         */
        ChatListResponse: {
            user: string;
            chats: components["schemas"]["ChatRow"][];
            next_cursor: string | null;
            /** @description Pass it to `POST /v1/chat-lists/changes` for every change that the page may lack. */
            since: string;
        };
        /**
         * UserMergeResponse
         * @description What one request has moved.
         */
        UserMergeResponse: {
            /** @description The chats that the user has owned or joined. */
            ids: string[];
            /** @description If false, send the request again. */
            complete: boolean;
            /** @description How many facts stay with `user`, because the other profile is full. */
            kept_facts: number;
        };
        /**
         * ContextResponse
         * @description A context's current settings, counters and timestamps. The settings include any overrides
         * that were sent with an append or a read. `instructions` and `tools` are returned only when you
         * get, put or create a single context.
         *
         * An API key without the scope `read` sees no content: `instructions`, `tools` and `ancestry`
         * are absent, `metadata` is empty, and `preview` and `title` are null.
         */
        ContextResponse: {
            id: string;
            /**
             * @description `tombstoned` means that the context is deleted, and can still be restored.
             * @enum {string}
             */
            status: "active" | "tombstoned";
            token_budget: number;
            trigger_ratio: number;
            target_ratio: number;
            policy: components["schemas"]["PolicyResponse"];
            tokenizer: string;
            metadata: Record<string, unknown>;
            /** @description The version of the window. */
            version: number;
            /** @description Grows whenever the context changes. Pass it to a `PUT` as `if_revision`. */
            revision: number;
            /** @description Tells the context from others that have had its id. */
            incarnation: string;
            /** @description The seq of the newest message, on any branch. */
            last_seq: number;
            /** @description The seq of the last message on the chat's current branch. A chat has several branches if messages were edited or regenerated. */
            head_seq: number;
            /** @description The seq of the newest message that has been copied to the archive. */
            archived_seq: number;
            /** @description The size of the window, including `instructions_tokens` and `tools_tokens`. */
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
            /** @description The total token usage by model, including that of answers that were later replaced by an edit or a regeneration. */
            usage: {
                [key: string]: components["schemas"]["UsageSum"];
            };
            /**
             * Format: date-time
             * @description When the newest message was written, or null if there is none. Only new messages change it.
             */
            last_message_at: string | null;
            /** @description The first 100 characters of the first user message that has text, and is for both the model and the page. */
            preview: string | null;
            /** @description The settings saved on the context itself, without the overrides that individual requests can send. The token budget and tokenizer are omitted if they are just the model's defaults. */
            own_settings: Record<string, unknown>;
            /** @description What to show as the chat's name: the `title` in its metadata, or else the `suggested_title`, or else the `preview`. It has at most 200 characters. */
            title?: string | null;
            /** @description The message from which the `suggested_title` was generated, if that is known. */
            suggested_title_seq?: number;
            /** @description The message that `preview` comes from. Send it as `suggested_title_seq` with a title that you have generated from the preview. */
            preview_seq?: number;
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
            /**
             * Format: date-time
             * @description For a context that was deleted with `purge_after`: when that time ends.
             */
            purge_at?: string;
            /** @description Clearing a context hides its earlier messages from the model. This is the seq up to which the context has been cleared. */
            cleared_seq?: number;
            /** @description The tools whose calls wait for a person's decision, as far as a request has named them. */
            needs_approval?: string[];
            /** @description The tools whose calls your app judges one by one. */
            may_need_approval?: string[];
            /** @description Messages up to this seq are never recalled in the user's other chats. This is set when a remembered fact about the user is deleted or corrected, so that recall cannot bring the old fact back. */
            withheld_seq?: number;
            /** @description The newest turn. */
            turn?: components["schemas"]["TurnView"];
            /** @description The users besides its owner who may read and ask. */
            members?: string[];
            /**
             * @description With the parameter `user`: what that user is to the context.
             * @enum {string}
             */
            role?: "member" | "owner" | "visitor";
            ancestry?: components["schemas"]["Ancestry"];
            /** @description Only in a list with `attention=failed_answer` or `rated_down`: the context's 50 newest answers with that problem, the newest first. */
            marked_answers?: components["schemas"]["MarkedAnswerView"][];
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
         * @description Settings for recall, which reminds the model of messages that have left the window. The store
         * searches them for matches to each new user message, and adds the best ones to the window just
         * before it.
         *
         * - `when`: `always`, `asked` (only for an append with `recall=true`), or the default
         *   `auto` (only if there is a good match).
         * - `tokens`: the maximum size of the added text. The default depends on the token budget.
         * - `ratio`: a match is good if it scores more than `ratio` times the best match already
         *   in the window. The default is 1.5, or 1 for budgets of 8,000 tokens and more.
         * - `scope`: a metadata field that groups chats, so that they search each other too.
         *
         * For example, the scope `user` searches all chats of the same user. Any facts that have been
         * saved about that user are also added before a chat's first question. To exclude a chat, give it
         * the metadata `"memory": false`.
         */
        Recall: {
            when?: ("always" | "asked" | "auto") | null;
            tokens?: number | null;
            ratio?: number | null;
            scope?: string | null;
        };
        /**
         * UsageSum
         * @description Total token usage, as reported by model providers. `input_tokens` includes cached tokens, and
         * `output_tokens` includes reasoning tokens.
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
         * @description The status of the latest attempt to summarize a context's old messages with a model or a
         * webhook.
         *
         * A `running` attempt times out at `until`. `failures` counts the failures since the last success,
         * and `retry_at` is the earliest time of the next attempt.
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
         * TurnView
         * @description A context's newest turn: one or more questions, and the answer to them.
         */
        TurnView: {
            /** @description The id of its first question. */
            id: string;
            /**
             * @description `waiting` for a worker, `running`, `paused` until a person has decided about a tool call, or how its answer has ended.
             * @enum {string}
             */
            state: "abandoned" | "completed" | "failed" | "length" | "paused" | "running" | "step_limit" | "stopped" | "waiting";
            /** @description Its newest message. */
            seq: number;
            /**
             * @description How many questions no turn has begun to answer yet.
             * @default 0
             */
            waiting: number;
            /** @description While it is paused: the ids of the tool calls that wait for a decision. For a tool part of a UI message, that is the id of its approval. */
            undecided?: string[];
            /** @description While it is paused: the ids of the approved calls that wait for the other decisions. */
            approved?: string[];
        };
        /**
         * Ancestry
         * @description A context's place in its family of forks. Only the node writes it.
         */
        Ancestry: {
            /**
             * @description Tells the context from others that have had its id. Unlike `incarnation`, it survives a restore.
             * @default
             */
            uid: string;
            /**
             * @description For a fork, the contexts that it has messages from, with the root first and its source last. If there are more than 64, the root and the nearest ones are listed.
             * @default []
             */
            ancestors: components["schemas"]["Ancestor"][];
            /**
             * @description The deleted ancestors that have made this public fork private. It becomes public again when all of them are restored, unless somebody has set its visibility.
             * @default []
             */
            closed_by: components["schemas"]["Closure"][];
            /**
             * @description True for a deleted context whose deletion has made its public forks private.
             * @default false
             */
            closed_forks: boolean;
            /**
             * @description The sources of this fork's purged ancestors from release 0.6 or earlier, the nearest last.
             * @default []
             */
            earlier_sources: components["schemas"]["EarlierSource"][];
        };
        /**
         * Ancestor
         * @description A context from which a fork has messages. `seq` is the last seq that the fork has inherited
         * from it.
         */
        Ancestor: {
            id: string;
            uid: string;
            seq: number;
        };
        /**
         * Closure
         * @description An ancestor whose deletion has made a public fork private. `revision` is the one that the
         * ancestor had then.
         */
        Closure: {
            id: string;
            uid: string;
            /** @default 0 */
            revision: number;
        };
        /**
         * EarlierSource
         * @description A chat from which a fork has messages through a purged fork of release 0.6 or earlier.
         */
        EarlierSource: {
            id: string;
            /** @description The `created_at` of the purged fork. A later chat with this id is not the source. */
            forked_at: string;
            /** @description The last seq that the fork has inherited from it. */
            seq: number;
        };
        /**
         * MarkedAnswerView
         * @description An answer that has failed, was abandoned, or was rated down.
         */
        MarkedAnswerView: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            /** @enum {string} */
            reason: "abandoned" | "failed" | "rated_down";
            /**
             * Format: date-time
             * @description When the answer ended so, or got the rating.
             */
            at: string;
            /** @description Who has rated it, unless that is the chat's owner. */
            member?: string;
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
         */
        ErasedResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            /** @description Version of the window. */
            version: number;
            /** @description The ids of the contexts that were forked from this one or from its owner's forks, and may still have the message. */
            forks: string[];
            /** @description False if `forks` may be incomplete. That happens if there are too many, or if the API key lacks the scope `read`. */
            forks_complete: boolean;
            /** @description The other steps of an answer, and the tool results that quoted the message. */
            also_erased?: number[];
            /** @description Present if the bucket of files may keep erased files, as it does with versioning. */
            advice?: string;
            /** @description The ids of the chats whose LangGraph checkpoints may still have some of the text. */
            threads?: string[];
        };
        /**
         * ErasureResponse
         * @description The result of a request to erase a user's contexts.
         *
         * Large erasures take several requests. While `next_cursor` is not null, repeat the request with
         * that cursor. `complete` is true once everything has been erased.
         *
         * A user's profile (the facts remembered about them) is kept if other contexts still use it. The
         * response then lists it in `kept_profiles`, and `complete` stays false. It also stays false if
         * the bucket of files may keep erased files, as it does with versioning.
         */
        ErasureResponse: {
            request_id: string;
            dry_run: boolean;
            complete: boolean;
            contexts: number;
            messages: number;
            ids: string[];
            next_cursor: string | null;
            /** @description The ids of the user profiles that were not erased. A profile holds the facts remembered about a user. It is kept if the erasure was limited to an id prefix, and chats outside that prefix still use it. */
            kept_profiles: string[];
            /** @description The contexts of others in which the user was a member. They have lost that user's messages, and the answers to them. */
            shared?: string[];
            /** @description What keeps the erasure from being complete, and how to finish it. */
            advice?: string;
            /** @description After a dry run: names the contexts of this page. Send it as `if_selection` to erase no others. */
            selection?: string;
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
            /** @description The size of the message in a window. */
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
            /** @description The id that you gave the message. */
            id?: string;
            /** @description Whether the message always stays in the window. */
            pinned?: boolean;
            usage?: components["schemas"]["MessageUsage"];
            /** @description The message was erased, and has no content. */
            erased?: boolean;
            /** @description The message is hidden from the model, or cleared. */
            hidden?: boolean;
            step_of?: components["schemas"]["StepOf"];
            /** @description The seq of the message that it was copied from, and is erased with. */
            copy_of?: number;
            /** @description True if the message is still being generated and includes text that has not been saved yet. This field appears only in event streams. */
            live?: boolean;
        };
        /**
         * MessageMetadataResponse
         * @description A message's complete metadata after a change. It is empty if the API key lacks the scope
         * `read`.
         */
        MessageMetadataResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
            metadata: Record<string, unknown>;
        };
        /**
         * MessagesResponse
         * @description A page of messages.
         */
        MessagesResponse: {
            messages: components["schemas"]["Message"][];
            /** @description The seq of the context's newest message. */
            last_seq: number;
            /** @description Pass it as `before_seq` to get older messages. Null if there are none. */
            previous: number | null;
            /** @description Pass it as `after_seq` to get newer messages. Null if there are none. */
            next: number | null;
            /** @description The seq at which the chat currently ends. It differs from `last_seq` if the user has switched back to an earlier branch. */
            head_seq: number;
            /** @description By seq, for the messages of the page that have alternatives: the seqs of all messages with the same parent, oldest first. */
            siblings: {
                [key: string]: number[];
            };
        };
        /**
         * Passage
         * @description A text that your app has found for one answer. Only that answer's model reads it. With a
         * `title` or a `url`, pages get it as a source, without its text.
         */
        Passage: {
            text: string;
            /** @description The name by which the model can cite it, cut at 200 characters. By default its number, from 1. */
            id?: string | null;
            /** @description The name of its source. It is cut at 1,000 characters. */
            title?: string | null;
            /** @description Pages get it as a link only if it is relative, `http` or `https`, and has at most 4,000 characters. */
            url?: string | null;
            /** @description More for pages, which get it as `providerMetadata.app`. The model does not read it. */
            metadata?: Record<string, unknown> | null;
        };
        /**
         * Profile
         * @description The facts that are remembered about a user across chats, oldest first. `context_id` names the
         * context in which they are stored.
         */
        Profile: {
            context_id: string;
            entries: components["schemas"]["ProfileEntry"][];
            /** @description The maximum total length, in characters, of the facts that can be remembered about one user. */
            chars_max: number;
        };
        /**
         * ProfileEntry
         * @description A fact that is remembered about a user across chats.
         *
         * `sources` says where the fact was learned or corrected. Each source has a chat's id and the seq
         * of its newest message at the time. Erasing or purging that message, or any before it, also
         * erases the fact.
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
         * @description Identifies the message that a piece of text came from, such as an excerpt that recall has
         * added to a window.
         */
        Source: {
            context_id: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            seq: number;
        };
        /**
         * Refusal
         * @description The error with which a provider has refused a request. It is neither stored nor logged.
         */
        Refusal: {
            /** @description 200 if the error was an event of the stream. */
            status: number;
            /**
             * @description The beginning of the response's text.
             * @default
             */
            body: string;
        };
        /**
         * PolicyPreviewResponse
         * @description Compares the windows that a conversation gets with its current settings (`before`) and with
         * proposed settings (`after`). `rewrites` and `stable_share` come from a replay of the messages
         * from `from_seq` on.
         */
        PolicyPreviewResponse: {
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            from_seq: number;
            last_seq: number;
            before: components["schemas"]["PolicyTrialResponse"];
            after: components["schemas"]["PolicyTrialResponse"];
            /** @description For a stored context: all settings that would change. */
            changes?: components["schemas"]["SettingChangeResponse"][];
            /** @description For a stored context: its revision. Pass it to the `PUT` as `if_revision`. */
            revision?: number;
        };
        /**
         * PolicyTrialResponse
         * @description The result of trying out a policy on a conversation.
         *
         * `used_tokens` is the size of the window that the policy would produce. `leaves` lists the ranges
         * of messages that the policy would drop.
         */
        PolicyTrialResponse: {
            used_tokens: number;
            over_budget: boolean;
            /** @description Ranges of messages: [from_seq, to_seq], inclusive. */
            leaves: [
                number,
                number
            ][];
            /** @description The messages that a summary or another replacement stands for, or that wait for the policy's next summary. Each entry is a range: the first and the last seq. */
            summarized: [
                number,
                number
            ][];
            /** @description How many times the previewed policy changed the window's existing content, for example by dropping old messages. Appends do not count. */
            rewrites: number;
            /** @description The estimated prompt cache hit rate if the chat had used this policy. It is the share of input tokens that could be reused from the preceding model call. */
            stable_share: number;
            window?: components["schemas"]["FormattedWindow"] | components["schemas"]["WindowResponse"];
            /**
             * @description Whether the policy will ask for a summary, which changes this window when it arrives.
             * @default false
             */
            summary_due: boolean;
        };
        /**
         * SettingChangeResponse
         * @description A setting of a context that a `PUT` would change, whether the context has it itself or from
         * a policy. A value is null if there is none.
         */
        SettingChangeResponse: {
            name: string;
            before: unknown;
            after: unknown;
            /**
             * @description Whether the app's calls carry this setting, so that its next call undoes the change. `maybe`: they carry settings, and this one has the context's own value.
             * @enum {string}
             */
            set_by_calls: "maybe" | "no" | "yes";
        };
        /**
         * KeyResponse
         * @description An API key's permissions, limits and usage. The key can access only contexts whose ids start
         * with `prefix`, so an empty prefix allows all. A limit of null means unlimited.
         */
        KeyResponse: {
            id: string;
            name: string;
            scopes: string[];
            prefix: string;
            requests_per_second: number | null;
            storage_bytes: number | null;
            /** @description Maximum number of event streams that this API key may have open on each node. If you use the gateway (the proxy for model servers), this also limits the key's concurrent model calls on each gateway. */
            streams_max: number | null;
            refused: components["schemas"]["KeyErrors"];
            usage?: components["schemas"]["KeyUsage"];
        };
        /**
         * KeyErrors
         * @description How many of an API key's requests were rejected for exceeding its rate limit or storage
         * limit. The counts cover the whole cluster, from the time when the responding node started.
         */
        KeyErrors: {
            rate_limited: number;
            storage_limit_exceeded: number;
        };
        /**
         * KeyUsage
         * @description The amount of data in all contexts that an API key can access, whichever key wrote it.
         * Deleted contexts count until they are permanently erased. `storage_bytes` is measured before
         * compression and replication.
         */
        KeyUsage: {
            contexts: number;
            messages: number;
            storage_bytes: number;
        };
        /**
         * SearchResponse
         * @description The results of a search, best match first. `complete` is false if some messages were not
         * searched, because there are too many contexts or the index is still being built.
         */
        SearchResponse: {
            results: components["schemas"]["SearchResult"][];
            complete: boolean;
            /**
             * @description Whether the search used embeddings in addition to keywords. `partial` means that only some messages had embeddings, and `unavailable` that the embedding model failed or timed out.
             * @enum {string}
             */
            embeddings: "complete" | "off" | "partial" | "unavailable";
        };
        /**
         * SearchResult
         * @description One search result: a message that matches the query. `role`, `snippet` and `inserted_at` are
         * null if the message has moved to the archive and the archive is unavailable.
         */
        SearchResult: {
            context_id: string;
            /** @description The seq of the matching message. If the match is in the context's title instead, this is 0 and `role` is `title`. */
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
            /** @description The message is not for the people in the chat. */
            internal?: boolean;
            /** @description In a search of many contexts, the title of this one, if it has any. */
            title?: string;
        };
        /**
         * ShardMap
         * @description Tells clients which node leads each shard, so that they can send requests straight to that
         * node. It reflects what one node knows, and may be out of date.
         */
        ShardMap: {
            /** @description Number of shards. */
            shards: number;
            /** @description The node that produced this map, and every node that it is connected to. Empty if it does not run in a cluster. */
            nodes: components["schemas"]["MappedNode"][];
        };
        /**
         * MappedNode
         * @description One node in the routing table that clients use to send each request straight to the right
         * node.
         */
        MappedNode: {
            name: string;
            /** @description A globally unique id of the node. The node also sends it in its `X-Context-Node-Id` response header. */
            id: string;
            /** @description The URL of the node's HTTP API, from its setting `client_url`. */
            url: string;
            /** @description The shards that the node leads. */
            shards: number[];
        };
        /**
         * StopResponse
         * @description The result of a request to stop generating. `stopped` is the number of unfinished model
         * answers that were stopped.
         */
        StopResponse: {
            stopped: number;
        };
        /**
         * TakeoversResponse
         * @description Turns that are reserved for you.
         */
        TakeoversResponse: {
            takeovers: components["schemas"]["Takeover"][];
        };
        /**
         * Takeover
         * @description A turn that needs a worker, with the `recovery` of the request that has begun it.
         */
        Takeover: {
            context_id: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            question_seq: number;
            user: unknown;
            data: unknown;
            settings: Record<string, unknown>;
            /** @description Pass it with each request for this turn, because the context's id may be reused. */
            incarnation?: string;
        };
        /**
         * TicketResponse
         * @description A short-lived token that opens a context's stream without an API key, for clients that cannot
         * set headers. Send it as `?ticket=`.
         */
        TicketResponse: {
            ticket: string;
            expires_in_s: number;
        };
        /**
         * UiPageResponse
         * @description A page of a chat, as the AI SDK's UI messages.
         */
        UiPageResponse: {
            messages: Record<string, unknown>[];
            /** @description The `before` for older messages, or null if there are none. */
            previous: number | null;
            turn: components["schemas"]["TurnView"] | null;
            chat: components["schemas"]["ChatState"];
        };
        /**
         * ChatState
         * @description What a page may know about its chat.
         */
        ChatState: {
            /** @description The context's `title`. A visitor never gets the preview as a title. */
            title: string | null;
            /** @description This field of the context's metadata, or null. */
            visibility: unknown;
            /** @description The last message that a clear has hidden from the model, or 0. */
            cleared_seq: number;
            /** @description Null if the chat is missing or deleted. Events renew it after each step, not each word. */
            window: components["schemas"]["WindowSize"] | null;
        };
        /**
         * WindowSize
         * @description How full a chat's window is. These are the context's fields of the same names.
         */
        WindowSize: {
            used_tokens: number;
            token_budget: number;
        };
        /**
         * TurnResponse
         * @description A turn, after you have begun it or written to it.
         */
        TurnResponse: {
            /** @enum {string} */
            state: "abandoned" | "completed" | "failed" | "length" | "paused" | "running" | "step_limit" | "stopped" | "waiting";
            /** @description The answer's finished messages: after a begin those so far (the newest 200), and after a write the new ones. Empty without the scope `read`. */
            messages: components["schemas"]["Message"][];
            /** @description For the writer: the tool calls to run before the model is asked again. */
            calls?: components["schemas"]["ToolCall"][];
            /** @description After a write with `start_next`: the ids of those that you may run without asking again. */
            started?: string[];
            /** @description The calls that wait for a person's decision, without the tool parts of a UI message. */
            undecided?: components["schemas"]["ToolCall"][];
            /** @description For the writer, after a begin: the tools of which it gets no call undecided. */
            needs_approval?: string[];
            /** @description For the writer, after a begin: the user for whom the answer counts in its account. */
            sender?: string;
            /** @description The turn's writer has not been heard since your retry. Wait with the same `token`: if it is dead, you get the turn. */
            silent?: boolean;
            /**
             * @description Why your `cue` is not stored yet. Send the same request again.
             * @enum {string}
             */
            waits_for?: "answer" | "approval";
            /** @description Present while you are the turn's writer. */
            token?: string;
            /** @description Position in the history: 1, 2, 3, … without gaps. */
            question_seq?: number;
            /** @description The draft: the message that the model is writing. */
            seq?: number;
            /** @description The draft, if it has content that your next write must keep: after a begin, such as the calls that were approved, and after a write with `more`. */
            draft?: components["schemas"]["Message"];
            /** @description After a retry for a page, with `answer`: the chunks of the earlier steps, which you send to the page before your own. */
            chunks?: Record<string, unknown>[];
            /** @description After a begin with `request` or `cue`: what to pass to `POST /ui/chunks`. */
            position?: Record<string, unknown>;
            /** @description After a begin with `owner`: pass it to the routes for pages, because an id may be reused. */
            incarnation?: string;
            /** @description The text of the answer, once the turn has ended. */
            answer?: string;
            /** @description The size of the messages that were written. */
            token_estimate?: number;
            /** @description After a begin with `passages`: the text of the questions. It is absent if the answer goes on with the passages that it has. */
            query?: string;
            /** @description After a write with `passages`: how many of them have fitted the budget. */
            passages?: number;
            /** @description Their parts for pages. Begin your answer with them. */
            sources?: Record<string, unknown>[];
            /** @description After a write with `refusal`: the window has changed, so call the model again. */
            ask_again?: boolean;
            /** @description The context's lower budget for this model, after a refusal of the window's size. 0 if a lower budget has not helped, and is taken back. */
            token_budget?: number;
            /** @description The earlier messages that are hidden now, because the model has answered without them. */
            hidden?: number[];
            /** @description The reason, if the answer was withdrawn. Send its text to nobody. The error `turn_ended` has the same in its `details`. */
            withdrawn?: string;
            /** @description What you must check before you get the window that you have asked for. A writer with `guard` always gets this list then, and must take no window from another route. */
            unchecked?: components["schemas"]["UncheckedMessage"][];
            repaired?: boolean;
            /** @description The input of the model's next call, if you have asked for it and have the token. */
            window?: components["schemas"]["FormattedWindow"] | components["schemas"]["WindowResponse"];
            window_error?: components["schemas"]["Problem"];
        };
        /**
         * ToolCall
         * @description A call of the model that has no result yet.
         */
        ToolCall: {
            id: string;
            name: string;
            arguments: unknown;
            /**
             * @description Whether a person has approved it.
             * @default false
             */
            approved: boolean;
            /** @description Its tool only reads, so it may run together with others that do. */
            read_only?: boolean;
        };
        /**
         * UncheckedMessage
         * @description A user's message that you have to pass or reject.
         */
        UncheckedMessage: {
            /** @description Names it in `passed` or `reject`. */
            key: string;
            /**
             * @description Which of your functions is to get it.
             * @enum {string}
             */
            check: "guard" | "passages";
            text: string;
            message: components["schemas"]["Message"];
        };
        /**
         * LiveStatus
         * @description What a turn's writer must know in order to go on.
         */
        LiveStatus: {
            /**
             * @description Stop the model's call if the turn has ended. With `unknown`, `error` has the reason.
             * @enum {string}
             */
            state: "abandoned" | "completed" | "failed" | "length" | "paused" | "running" | "step_limit" | "stopped" | "unknown" | "waiting";
            /**
             * @description The draft, or 0 while tools run.
             * @default 0
             */
            seq: number;
            /**
             * @description How many code points of the part the node has. Send the text from there on. It falls back after a change of leader.
             * @default 0
             */
            length: number;
            /**
             * @description Whether somebody is reading along. If not, let the text wait for the next heartbeat.
             * @default false
             */
            followed: boolean;
            error?: components["schemas"]["Problem"];
        };
        /**
         * Progress
         * @description A writer's heartbeat, with the text that its model has added to the draft.
         */
        Progress: {
            context_id: string;
            token: string;
            /** @default  */
            text: string;
            /** @description How many Unicode code points of the part come before `text`. With it, a repeated request adds nothing twice. Without it, `text` is added at the end. */
            offset?: number | null;
            /**
             * @description The index of the text in the draft's `parts`.
             * @default 0
             */
            part: number;
            /** @description The draft that `text` belongs to. With it, a delayed request cannot reach a later draft. */
            seq?: number | null;
        };
        /**
         * UsageResponse
         * @description A report of the tokens used by model calls.
         *
         * - `total`: all calls together.
         * - `summaries`: only the calls that summarized chats.
         * - `days`: one row for each date, such as 2026-05-03, oldest first.
         * - `models`: the 100 models with the most input tokens.
         * - `keys`: the 100 API keys with the most input tokens. The row with an empty name counts the
         *   calls that Context Store made itself.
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
         * @description One row of a usage report: the token totals for the day, model or API key given in `name`.
         * The rows `total` and `summaries` cover the whole period. `left_out_tokens` is the amount of chat
         * history that windows left out, and that was therefore not sent to the model.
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
         * RewriteResponse
         * @description The window's version after a compaction.
         *
         * - `repaired`: present if invalid Unicode in the request was replaced with U+FFFD.
         * - `discarded`: present if the window is unchanged, because the replacement may have been written
         *   before a message in its range was erased. Read the window again, and send its version as
         *   `if_version` with the new summary.
         */
        RewriteResponse: {
            /** @description Version of the window. */
            version: number;
            repaired?: boolean;
            discarded?: boolean;
        };
        /**
         * VersionResponse
         * @description The window's new version number after a change. `repaired` is present if invalid Unicode (a
         * lone surrogate) in the request was replaced with U+FFFD.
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
export type AccountUsageResponse = components['schemas']['AccountUsageResponse'];
export type AccountRow = components['schemas']['AccountRow'];
export type LimitStatus = components['schemas']['LimitStatus'];
export type AppendResponse = components['schemas']['AppendResponse'];
export type RecallResponse = components['schemas']['RecallResponse'];
export type FormattedWindow = components['schemas']['FormattedWindow'];
export type Segment = components['schemas']['Segment'];
export type Rewrite = components['schemas']['Rewrite'];
export type Explained = components['schemas']['Explained'];
export type SentView = components['schemas']['SentView'];
export type Omission = components['schemas']['Omission'];
export type WaitingCall = components['schemas']['WaitingCall'];
export type WindowResponse = components['schemas']['WindowResponse'];
export type WindowItem = components['schemas']['WindowItem'];
export type Part = components['schemas']['Part'];
export type MessageUsage = components['schemas']['MessageUsage'];
export type StepOf = components['schemas']['StepOf'];
export type Problem = components['schemas']['Problem'];
export type AuditResponse = components['schemas']['AuditResponse'];
export type AuditEventResponse = components['schemas']['AuditEventResponse'];
export type ChatChangesResponse = components['schemas']['ChatChangesResponse'];
export type ChatRow = components['schemas']['ChatRow'];
export type ChatListResponse = components['schemas']['ChatListResponse'];
export type UserMergeResponse = components['schemas']['UserMergeResponse'];
export type ContextResponse = components['schemas']['ContextResponse'];
export type PolicyResponse = components['schemas']['PolicyResponse'];
export type Recall = components['schemas']['Recall'];
export type UsageSum = components['schemas']['UsageSum'];
export type CompactionResponse = components['schemas']['CompactionResponse'];
export type TurnView = components['schemas']['TurnView'];
export type Ancestry = components['schemas']['Ancestry'];
export type Ancestor = components['schemas']['Ancestor'];
export type Closure = components['schemas']['Closure'];
export type EarlierSource = components['schemas']['EarlierSource'];
export type MarkedAnswerView = components['schemas']['MarkedAnswerView'];
export type ContextsResponse = components['schemas']['ContextsResponse'];
export type ErasedResponse = components['schemas']['ErasedResponse'];
export type ErasureResponse = components['schemas']['ErasureResponse'];
export type Message = components['schemas']['Message'];
export type MessageMetadataResponse = components['schemas']['MessageMetadataResponse'];
export type MessagesResponse = components['schemas']['MessagesResponse'];
export type Passage = components['schemas']['Passage'];
export type Profile = components['schemas']['Profile'];
export type ProfileEntry = components['schemas']['ProfileEntry'];
export type Source = components['schemas']['Source'];
export type Refusal = components['schemas']['Refusal'];
export type PolicyPreviewResponse = components['schemas']['PolicyPreviewResponse'];
export type PolicyTrialResponse = components['schemas']['PolicyTrialResponse'];
export type SettingChangeResponse = components['schemas']['SettingChangeResponse'];
export type KeyResponse = components['schemas']['KeyResponse'];
export type KeyErrors = components['schemas']['KeyErrors'];
export type KeyUsage = components['schemas']['KeyUsage'];
export type SearchResponse = components['schemas']['SearchResponse'];
export type SearchResult = components['schemas']['SearchResult'];
export type ShardMap = components['schemas']['ShardMap'];
export type MappedNode = components['schemas']['MappedNode'];
export type StopResponse = components['schemas']['StopResponse'];
export type TakeoversResponse = components['schemas']['TakeoversResponse'];
export type Takeover = components['schemas']['Takeover'];
export type TicketResponse = components['schemas']['TicketResponse'];
export type UiPageResponse = components['schemas']['UiPageResponse'];
export type ChatState = components['schemas']['ChatState'];
export type WindowSize = components['schemas']['WindowSize'];
export type TurnResponse = components['schemas']['TurnResponse'];
export type ToolCall = components['schemas']['ToolCall'];
export type UncheckedMessage = components['schemas']['UncheckedMessage'];
export type LiveStatus = components['schemas']['LiveStatus'];
export type Progress = components['schemas']['Progress'];
export type UsageResponse = components['schemas']['UsageResponse'];
export type UsageRow = components['schemas']['UsageRow'];
export type RewriteResponse = components['schemas']['RewriteResponse'];
export type VersionResponse = components['schemas']['VersionResponse'];
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
