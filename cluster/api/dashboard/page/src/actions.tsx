// Buttons that change the cluster, and the dialog that confirms each change.
import { signal, useSignal } from "@preact/signals";
import { useLayoutEffect, useRef } from "preact/hooks";
import { request } from "./client";
import { cluster, connectionError, source } from "./store";

interface Action {
  label: string;
  subject: string;
  effect: string;
  body: { action: string; id: string; version?: number; replicas?: number };
}

const pending = signal<Action | null>(null);

export function ActionButton(action: Action) {
  const mayAct = cluster.viewer.value.get("self")?.may_act;
  if (!mayAct || source.value?.notice || connectionError.value) return null;
  return (
    <button
      aria-label={`${action.label} ${action.subject}`}
      onClick={() => (pending.value = action)}
    >
      {action.label}
    </button>
  );
}

export const Confirmation = () => pending.value && <Dialog {...pending.value} />;

function Dialog({ label, subject, effect, body }: Action) {
  const dialog = useRef<HTMLDialogElement>(null);
  const replicas = useRef<HTMLInputElement>(null);
  const [error, isBusy] = [useSignal(""), useSignal(false)];
  useLayoutEffect(() => dialog.current!.showModal(), []);

  async function submit(event: Event) {
    event.preventDefault();
    isBusy.value = true;
    try {
      const confirmed = { ...body, replicas: replicas.current?.valueAsNumber };
      await request("actions", { method: "POST", body: JSON.stringify(confirmed) });
      dialog.current?.close();
    } catch (failure) {
      error.value = (failure as Error).message;
      isBusy.value = false;
    }
  }

  return (
    <dialog ref={dialog} aria-labelledby="question" onClose={() => (pending.value = null)}>
      <form onSubmit={submit}>
        <h2 id="question">
          {label} {subject}?
        </h2>
        <p>{effect}</p>
        {body.replicas !== undefined && (
          <label>
            Replicas{" "}
            <input ref={replicas} type="number" min={0} required defaultValue={body.replicas} />
          </label>
        )}
        {error.value && (
          <p class="notice critical" role="alert">
            {error.value}
          </p>
        )}
        <div class="buttons">
          <button type="button" onClick={() => dialog.current!.close()}>
            Cancel
          </button>
          <button class="primary" disabled={isBusy.value}>
            {label}
          </button>
        </div>
      </form>
    </dialog>
  );
}
