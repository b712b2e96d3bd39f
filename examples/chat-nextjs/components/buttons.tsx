"use client";

import type { LucideIcon } from "lucide-react";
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
