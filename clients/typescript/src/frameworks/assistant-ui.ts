/**
 * The history of the threads of assistant-ui, where `respond` stores the messages:
 *
 *     const history = threadHistory(() => loadFromServer(threadId));
 */

import type { ThreadHistoryAdapter } from "@assistant-ui/react";
import type { Tree } from "./history.js";

/**
 * A history for `useChatRuntime`, with all branches. `load` returns the result of `loadTree(chat)`
 * from your server. Give `respond` the option `branches`.
 */
export function threadHistory(load: () => Promise<Tree>): ThreadHistoryAdapter {
  const nothing = async () => {}; // The route has stored it already.
  const adapter: ThreadHistoryAdapter = {
    async load() {
      throw new TypeError("This history is for useChatRuntime, whose messages the AI SDK makes.");
    },
    append: nothing,
    withFormat: () => ({
      load: load as () => Promise<any>,
      append: nothing,
      update: nothing,
    }),
  };
  return adapter;
}
