/** Lets answers outlive a deploy: this server takes over those of others, and hands over its own. */

import { answer, closeStores, store } from "./store";

store.keepTakingOver((takeover) => answer(takeover.chat, takeover, takeover.data));

// Without this variable, Next.js would end the process before the answers are handed over.
if (process.env.NEXT_MANUAL_SIG_HANDLE) {
  for (const signal of ["SIGTERM", "SIGINT"]) {
    process.once(signal, () => closeStores().then(() => process.exit()));
  }
}
