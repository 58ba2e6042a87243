// Creates and updates objects from YAML, as `skein apply` does. A dry run of the same text must succeed first.

import { useEffect, useRef, useState } from "preact/hooks";
import { mayChangeAnything } from "../api/access";
import { codeOf, messageOf, request } from "../api/http";
import { count } from "../model/format";
import type { Health } from "../model/health";
import { scope } from "../router";
import { Store, useStore } from "../store";
import { FORBIDDEN } from "../ui/Action";
import { Badge, Card, Link, Note, Page, withoutEscapes } from "../ui/basics";
import { Diff } from "../ui/Diff";
import { removeFromStorage, useDraft } from "../ui/drafts";
import { YamlEditor } from "../ui/YamlEditor";

const DRAFT = "apply";
const TIMEOUT_MS = 600_000;
const MOST_BYTES = 3 << 20;
export const NAMESPACE = /^[a-z0-9]([a-z0-9-]*[a-z0-9])?$/;
export const INVALID_NAMESPACE = "The namespace is not a valid name.";
/** With more objects, their changes are collapsed. */
const OPEN_DIFFS = 5;

/** See cli/commands/src/commands/console/manifests.rs. */
interface Entry {
  apiVersion: string;
  kind: string;
  namespace: string;
  name: string;
  outcome: "created" | "configured" | "unchanged" | "failed";
  error: string;
  warnings: string[];
  diff: string;
}

interface Attempt {
  mode: "dry-run" | "apply";
  text: string;
  namespace: string;
  /** Neither is set while it runs. */
  entries?: Entry[];
  error?: string;
}

/** It outlives a visit to another page. */
const lastAttempt = new Store<Attempt | undefined>(undefined);

const failuresOf = (entries: Entry[]) => entries.filter(({ outcome }) => outcome === "failed");

async function send(attempt: Attempt) {
  const { mode, text, namespace } = attempt;
  lastAttempt.set(attempt);
  try {
    const options = { method: "POST", type: "application/yaml", body: text, timeoutMs: TIMEOUT_MS };
    const entries = await request<Entry[]>(`/console/${mode}/${namespace}`, options);
    lastAttempt.set({ ...attempt, entries });
    // The text may contain Secrets.
    if (mode === "apply" && failuresOf(entries).length === 0) removeFromStorage(DRAFT);
  } catch (error) {
    const isUncertain = mode === "apply" && codeOf(error) === 0;
    const advice = isUncertain ? " Some objects may have been applied: a dry run shows which." : "";
    lastAttempt.set({ ...attempt, error: messageOf(error) + advice });
  }
}

function healthOf({ outcome }: Entry, isDryRun: boolean): Health {
  if (outcome === "failed") return { tone: "bad", label: "Failed" };
  if (outcome === "unchanged") return { tone: "idle", label: "Unchanged" };
  if (isDryRun) return { tone: "busy", label: outcome === "created" ? "Will be created" : "Will be changed" };
  return { tone: "good", label: outcome === "created" ? "Created" : "Changed" };
}

function Result({ entry, isDryRun, isOpen }: { entry: Entry; isDryRun: boolean; isOpen: boolean }) {
  const { kind, namespace, name, outcome, error, warnings, diff } = entry;
  const title = `${kind} ${namespace && `${namespace}/`}${name}`;
  const exists = outcome !== "failed" && !(isDryRun && outcome === "created");
  return (
    <li>
      <div class="title">
        {kind && <strong>{exists ? <Link {...entry}>{title}</Link> : title}</strong>}
        <Badge {...healthOf(entry, isDryRun)} />
      </div>
      {error && <p class="lines">{error.replace(/^manifest: /, "In ")}</p>}
      {warnings.map((warning, index) => (
        <p key={index} class="warn toned">
          {withoutEscapes(warning)}
        </p>
      ))}
      {diff && (
        <details open={isOpen && outcome === "configured"}>
          <summary>{outcome === "created" ? "Object" : "Changes"}</summary>
          {/* The first lines name the files and the first position. */}
          <Diff lines={diff.trimEnd().split("\n").slice(3)} />
        </details>
      )}
    </li>
  );
}

function Verdict({ mode, entries, isCurrent }: { mode: Attempt["mode"]; entries: Entry[]; isCurrent: boolean }) {
  const failed = failuresOf(entries).length;
  const share = `${failed} of ${count(entries.length, "object")}`;
  if (entries.length === 0) return <Note tone="bad">The text contains no objects.</Note>;
  if (mode === "apply" && failed) return <Note tone="bad">{`${share} failed. The others were applied.`}</Note>;
  if (mode === "apply") return <Note tone="good">{`Applied ${count(entries.length, "object")}.`}</Note>;
  if (!isCurrent) return <Note>The text or the namespace has changed since this dry run.</Note>;
  if (failed) return <Note tone="bad">{`${share} would fail. Nothing was changed.`}</Note>;
  return <Note tone="good">The dry run succeeded. Nothing was changed yet.</Note>;
}

function Results({ attempt, isCurrent }: { attempt?: Attempt; isCurrent: boolean }) {
  if (!attempt) return <p class="empty">A dry run shows what each object would change.</p>;
  const { mode, entries, error } = attempt;
  if (error) return <Note tone="bad">{error}</Note>;
  if (!entries) return <p class="empty">{mode === "apply" ? "Applying…" : "Checking…"}</p>;

  const failuresFirst = [...failuresOf(entries), ...entries.filter(({ outcome }) => outcome !== "failed")];
  return (
    <>
      <Verdict {...{ mode, entries, isCurrent }} />
      <ul class="feed">
        {failuresFirst.map((entry, index) => (
          <Result key={index} entry={entry} isDryRun={mode === "dry-run"} isOpen={entries.length <= OPEN_DIFFS} />
        ))}
      </ul>
    </>
  );
}

function useMayChange(namespace: string) {
  const [refused, setRefused] = useState<string>();
  useEffect(() => {
    if (NAMESPACE.test(namespace)) void mayChangeAnything(namespace).then((may) => may || setRefused(namespace));
  }, [namespace]);
  return refused !== namespace;
}

export function ApplyPage() {
  const [text = "", setText] = useDraft(DRAFT);
  const namespace = useStore(scope) || "default";
  const attempt = useStore(lastAttempt);
  const [line, setLine] = useState(1);
  const [fileError, setFileError] = useState("");
  const picker = useRef<HTMLInputElement>(null);

  const isBusy = attempt !== undefined && !attempt.entries && !attempt.error;
  const isCurrent = attempt?.text === text && attempt.namespace === namespace;
  const checked = isCurrent && attempt.mode === "dry-run" ? (attempt.entries ?? []) : [];
  const isChecked = checked.length > 0 && failuresOf(checked).length === 0;
  const mayChange = useMayChange(namespace);
  const obstacle = !NAMESPACE.test(namespace) ? INVALID_NAMESPACE : !mayChange && FORBIDDEN;

  const addFiles = async (input: HTMLInputElement) => {
    const files = [...(input.files ?? [])];
    input.value = "";
    const tooLarge = files.find(({ size }) => size > MOST_BYTES);
    setFileError(tooLarge ? `${tooLarge.name} is larger than 3 MiB: use 'skein apply'.` : "");
    if (tooLarge) return;

    const documents = [text, ...(await Promise.all(files.map((file) => file.text())))].filter((one) => one.trim());
    setText(documents.map((one) => (one.endsWith("\n") ? one : `${one}\n`)).join("---\n"));
  };

  const actions = (
    <>
      <button
        disabled={Boolean(obstacle) || isBusy || !text.trim()}
        title={obstacle || undefined}
        onClick={() => void send({ mode: "dry-run", text, namespace })}
      >
        Dry run
      </button>
      <button
        class="primary"
        disabled={Boolean(obstacle) || !isChecked}
        title={obstacle || (isChecked ? undefined : "A dry run must succeed first.")}
        onClick={() => void send({ mode: "apply", text, namespace })}
      >
        Apply
      </button>
    </>
  );

  return (
    <Page title="Apply YAML" actions={actions}>
      {!mayChange && <Note>{`You do not have permission to change objects in the namespace ${namespace}.`}</Note>}
      <div class="fill split">
        <section class="card" aria-label="Editor">
          <header>
            <button onClick={() => picker.current?.click()}>Add files…</button>
            <input
              ref={picker}
              type="file"
              accept=".yaml,.yml,.json"
              multiple
              hidden
              onChange={({ currentTarget }) =>
                void addFiles(currentTarget).catch((error) => setFileError(messageOf(error)))
              }
            />
            <span class="count">Line {line}</span>
          </header>
          {fileError && <Note tone="bad">{fileError}</Note>}
          <YamlEditor
            label="Manifests"
            placeholder="Paste manifests, separated by ---"
            readOnly={isBusy}
            value={text}
            onInput={(text) => setText(text || undefined)}
            onLine={setLine}
          />
          <p class="footnote">Objects without a namespace go to {namespace}.</p>
        </section>
        <Card title="Result">
          <Results attempt={attempt} isCurrent={isCurrent} />
        </Card>
      </div>
    </Page>
  );
}
