/** A button that opens a dialog, and the state of a request that a dialog or a form sends. */

import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";

interface Props {
  label: ComponentChildren;
  title: string;
  class?: string;
  /** The content. It exists only while the dialog is open. */
  children: (close: () => void) => ComponentChildren;
}

export function DialogButton({ label, title, class: name, children }: Props) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [isOpen, setOpen] = useState(false);
  const heading = useId();
  const close = () => dialog.current?.close();
  useLayoutEffect(() => dialog.current?.showModal(), [isOpen]);
  return (
    <>
      <button class={name} onClick={() => setOpen(true)}>
        {label}
      </button>
      {isOpen && (
        <dialog ref={dialog} aria-labelledby={heading} onClose={() => setOpen(false)}>
          <header>
            <h2 id={heading}>{title}</h2>
            <button aria-label="Close" onClick={close}>
              ×
            </button>
          </header>
          {children(close)}
        </dialog>
      )}
    </>
  );
}

/** `run` makes a handler of an action. `alert` shows its error. */
export function useAction() {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const run = (action: () => Promise<unknown>) => async (event?: Event) => {
    event?.preventDefault();
    setBusy(true);
    setError("");
    await action().catch((problem: Error) => setError(problem.message));
    setBusy(false);
  };
  return { run, isBusy, alert: error && <p role="alert">{error}</p> };
}
