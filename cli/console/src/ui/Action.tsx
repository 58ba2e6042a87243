// Buttons that change the cluster: each asks for confirmation, and reports its result.

import type { ComponentChildren, TargetedSubmitEvent } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { messageOf, request, type RequestOptions } from "../api/http";
import type { Tone } from "../model/health";
import { Store, useStore } from "../store";
import { Note } from "./basics";

const TOAST_MS = 5000;
const WARNING_MS = 15_000;

export const FORBIDDEN = "You do not have permission to do this.";
export const MERGE = { method: "PATCH", type: "application/merge-patch+json" };

const toasts = new Store<{ id: number; tone: Tone; text: string }[]>([]);
let lastToast = 0;

export function toast(tone: Tone, text: string) {
  const id = ++lastToast;
  toasts.set([...toasts.value, { id, tone, text }]);
  setTimeout(() => toasts.set(toasts.value.filter((one) => one.id !== id)), tone === "good" ? TOAST_MS : WARNING_MS);
}

export function Toasts() {
  return (
    <div class="toasts" aria-live="polite">
      {useStore(toasts).map(({ id, tone, text }) => (
        <Note key={id} tone={tone}>
          {text}
        </Note>
      ))}
    </div>
  );
}

/** Sends a change, and shows the API's warnings and then `done`. */
export async function change(path: string, options: RequestOptions, done: string) {
  await request(path, { ...options, onWarning: (text) => toast("warn", text) });
  toast("good", done);
}

interface Props {
  label: string;
  /** The dialog's heading. */
  title: string;
  /** Why the action is not available. */
  obstacle?: string | false;
  danger?: boolean;
  run: (form: FormData) => Promise<void>;
  children: ComponentChildren;
}

export function Action(props: Props) {
  const [isOpen, setOpen] = useState(false);
  const { label, obstacle, danger } = props;
  return (
    <>
      <button
        class={danger ? "danger" : undefined}
        disabled={Boolean(obstacle)}
        title={obstacle || undefined}
        onClick={() => setOpen(true)}
      >
        {label}
      </button>
      {isOpen && <Dialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

interface DialogProps extends Omit<Props, "obstacle" | "run"> {
  /** Without it, the dialog can only be closed. */
  run?: Props["run"];
  /** What the user is to confirm is not known yet. */
  isLoading?: boolean;
  onClose: () => void;
}

export function Dialog({ label, title, danger, run, isLoading, children, onClose }: DialogProps) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);
  useLayoutEffect(() => {
    dialog.current?.showModal();
    dialog.current?.querySelector("input")?.select();
  }, []);
  const close = () => dialog.current?.close();
  const submit = (event: TargetedSubmitEvent<HTMLFormElement>) => {
    event.preventDefault();
    setBusy(true);
    run?.(new FormData(event.currentTarget)).then(close, (error) => {
      // The user may have closed the dialog in the meantime.
      if (!dialog.current) toast("bad", messageOf(error));
      setError(messageOf(error));
      setBusy(false);
    });
  };
  return (
    <dialog ref={dialog} aria-label={title} onClose={onClose}>
      <form onSubmit={submit}>
        <h2>{title}</h2>
        {children}
        {error && <Note tone="bad">{error}</Note>}
        <div class="actions">
          <button type="button" onClick={close}>
            {run ? "Cancel" : "Close"}
          </button>
          {run && (
            <button class={danger ? "primary danger" : "primary"} disabled={isBusy || isLoading}>
              {label}
            </button>
          )}
        </div>
      </form>
    </dialog>
  );
}
