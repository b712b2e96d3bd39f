/** Hides messages, clears a context, and undoes both. The stream brings the result. */

import { createContext } from "preact";
import { useContext } from "preact/hooks";

import { call, type Message, pathOf } from "../api.ts";
import { useAction } from "../dialog.tsx";
import { useScope } from "../key.tsx";
import { number } from "../words.ts";

/** The last message that is cleared; 0 if there is none. */
export const ClearedSeq = createContext(0);

const clear = (id: string, through: number) =>
  call("PUT", `${pathOf(id)}/cleared`, { body: { through } });

/** Why the model does not get a message, for its header. */
export function HiddenLabel({ message: { hidden, seq } }: { message: Message }) {
  const clearedSeq = useContext(ClearedSeq);
  return hidden ? (
    <span class="hidden-label">{seq <= clearedSeq ? "cleared" : "hidden"}</span>
  ) : null;
}

interface Props {
  id: string;
  message: Message;
  onDone: () => void;
}

export function HidingButtons({ id, message: { hidden, seq }, onDone }: Props) {
  const clearedSeq = useContext(ClearedSeq);
  const { alert, isBusy, run } = useAction();
  const button = (label: string, action: () => Promise<unknown>) => (
    <button disabled={isBusy} onClick={run(() => action().then(onDone))}>
      {label}
    </button>
  );
  const path = `${pathOf(id)}/messages/${seq}/hidden`;
  return (
    <>
      <footer>
        {!hidden && button("Hide from the model", () => call("PUT", path))}
        {hidden && seq > clearedSeq && button("Show to the model", () => call("DELETE", path))}
        {seq > clearedSeq
          ? button("Clear the context up to here", () => clear(id, seq))
          : button("Undo the clearing from here on", () => clear(id, seq - 1))}
      </footer>
      {alert}
    </>
  );
}

/** A line above a conversation that is cleared. */
export function ClearedNotice({ id }: { id: string }) {
  const clearedSeq = useContext(ClearedSeq);
  const { alert, isBusy, run } = useAction();
  const mayWrite = useScope("write");
  if (!clearedSeq) return null;
  return (
    <>
      <p class="elsewhere" role="status">
        The context is cleared up to message {number(clearedSeq)}.{" "}
        {mayWrite && (
          <button class="link" disabled={isBusy} onClick={run(() => clear(id, 0))}>
            Undo
          </button>
        )}
      </p>
      {alert}
    </>
  );
}
