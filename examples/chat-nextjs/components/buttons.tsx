"use client";

import { Check, Copy, type LucideIcon } from "lucide-react";
import { type ComponentProps, useState } from "react";

type Props = { label: string; icon: LucideIcon } & ComponentProps<"button">;

/** An icon with a name for screen readers. With the class `row`, the name is visible. */
export function IconButton({ label, icon: Icon, className = "icon", ...others }: Props) {
  return (
    <button type="button" className={className} aria-label={label} title={label} {...others}>
      <Icon />
      {className === "row" && label}
    </button>
  );
}

/** Copies a text, and shows for a moment that it has. */
export function CopyButton({ label, getText }: { label: string; getText: () => string }) {
  const [isCopied, setCopied] = useState(false);
  async function copy() {
    await navigator.clipboard.writeText(getText());
    setCopied(true);
    setTimeout(() => setCopied(false), 2_000);
  }
  return (
    <IconButton label={isCopied ? "Copied" : label} icon={isCopied ? Check : Copy} onClick={copy} />
  );
}

/** A button that asks first. */
export function ConfirmButton(props: Props & { warning: string; onConfirm: () => void }) {
  const { warning, onConfirm, ...button } = props;
  const [isAsking, setAsking] = useState(false);
  return (
    <>
      <IconButton {...button} onClick={() => setAsking(true)} />
      {isAsking && (
        <dialog
          ref={showModal}
          aria-label={button.label}
          onClose={({ currentTarget }) => {
            setAsking(false);
            if (currentTarget.returnValue) onConfirm();
          }}
        >
          <h2>{button.label}?</h2>
          <p>{warning}</p>
          <form method="dialog">
            <button className="secondary">Cancel</button>
            <button className="primary danger" value="confirmed">
              {button.label}
            </button>
          </form>
        </dialog>
      )}
    </>
  );
}

const showModal = (dialog: HTMLDialogElement | null) => dialog?.showModal();
