// Creates or updates a stack from a Compose file, as `skein stack deploy` does.

import { useEffect, useRef, useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { codeOf, messageOf, request } from "../api/http";
import { DEPLOYMENTS } from "../api/resources";
import { fetchSource, type Source, type StoredSource } from "../api/stackSource";
import { scope, stackHref } from "../router";
import { Store, useStore } from "../store";
import { Dialog, FORBIDDEN } from "../ui/Action";
import { Card, Note, Page, Prose, withoutEscapes } from "../ui/basics";
import { discardDraft, removeFromStorage, useDraft } from "../ui/drafts";
import { YamlEditor } from "../ui/YamlEditor";
import { INVALID_NAMESPACE, NAMESPACE } from "./Apply";

/** A deploy pulls images, and waits for the services that others depend on. */
const TIMEOUT_MS = 3_600_000;
const MOST_BYTES = 1 << 20;
const TOO_LARGE = "The file and its variables are larger than 1 MiB: use 'skein stack deploy'.";
const NEW_STACK = "deploy";
const EMPTY: Source = { text: "", variables: "" };

interface Stack {
  namespace: string;
  name: string;
}

/** For this and the report, see cli/commands/src/commands/console/stacks.rs. */
type Input = Stack & Source;

interface Report {
  lines: string[];
  error: string | null;
  deletedServices: string[];
}

interface Attempt {
  input: Input;
  isDryRun: boolean;
  /** The server refuses a deploy that would delete any other service. */
  confirmedDeletions?: string[];
  /** Not set while it runs. */
  report?: Report;
}

/** The last attempt of each draft. It outlives a visit to another page. */
const attempts = new Store<Record<string, Attempt>>({});
/** The last successful update from each draft. */
const updates = new Store<Record<string, Source>>({});

const variablesOf = (draft: string) => `${draft}:variables`;
const failure = (error: string): Report => ({ lines: [], error, deletedServices: [] });

async function fetchReport({ input, isDryRun, confirmedDeletions }: Attempt): Promise<Report> {
  const { namespace, ...fields } = input;
  if (new Blob([input.text, input.variables]).size > MOST_BYTES) return failure(TOO_LARGE);

  try {
    const options = { method: "POST", body: { ...fields, isDryRun, confirmedDeletions }, timeoutMs: TIMEOUT_MS };
    return await request<Report>(`/console/stacks/${namespace}`, options);
  } catch (error) {
    const isUncertain = !isDryRun && codeOf(error) === 0;
    const advice = isUncertain ? " A part of the stack may have been deployed." : "";
    return failure(messageOf(error) + advice);
  }
}

function discard(draft: string) {
  discardDraft(draft);
  discardDraft(variablesOf(draft));
}

async function send(draft: string, attempt: Attempt) {
  attempts.set({ ...attempts.value, [draft]: attempt });
  const report = await fetchReport(attempt);
  attempts.set({ ...attempts.value, [draft]: { ...attempt, report } });
  if (attempt.isDryRun || report.error) return;

  // The text may contain passwords.
  if (draft === NEW_STACK) return removeFromStorage(draft);

  // On the next visit, a draft that was sent must not hide what someone else has deployed since.
  updates.set({ ...updates.value, [draft]: attempt.input });
  discard(draft);
}

/** What the stack was last deployed from. Undefined while that is being read, and for a new stack. */
function useStoredSource(draft: string, stack?: Stack): StoredSource | undefined {
  const { namespace, name } = stack ?? {};
  const [stored, setStored] = useState<StoredSource>();
  useEffect(() => {
    if (namespace && name) void fetchSource(namespace, name).then(setStored);
  }, [namespace, name]);

  const update = useStore(updates)[draft];
  const [updateBeforeVisit] = useState(update);
  return update && update !== updateBeforeVisit ? { source: update } : stored;
}

function Verdict({ attempt, isCurrent }: { attempt: Attempt; isCurrent: boolean }) {
  const { input, isDryRun, report } = attempt;
  if (!report) return <p class="empty">{isDryRun ? "Checking…" : "Deploying…"}</p>;
  if (report.error) return <Note tone="bad">{report.error}</Note>;
  if (isDryRun && !isCurrent) return <Note>The input has changed since this dry run.</Note>;
  if (isDryRun) return <Note tone="good">The dry run succeeded. Nothing was changed yet.</Note>;

  return (
    <Note tone="good">
      Deployed <a href={stackHref(input.namespace, input.name)}>{input.name}</a>. Its pods may still be starting.
    </Note>
  );
}

function toneOf(line: string) {
  if (line.startsWith("Warning:")) return "warn toned";
  return /^\S+ deleted \(dry run\)/.test(line) ? "bad toned" : undefined;
}

/** What a command has printed. */
export function CommandOutput({ lines }: { lines: string[] }) {
  return (
    <ul class="feed">
      {lines.map(withoutEscapes).map((line, index) => (
        <li key={index} class={toneOf(line)}>
          <Prose text={line} />
        </li>
      ))}
    </ul>
  );
}

interface PickerProps {
  disabled: boolean;
  onText: (text: string) => void;
  onError: (message: string) => void;
}

function FilePicker({ disabled, onText, onError }: PickerProps) {
  const picker = useRef<HTMLInputElement>(null);
  const read = async (input: HTMLInputElement) => {
    const file = input.files?.[0];
    input.value = "";
    if (!file) return;

    if (file.size > MOST_BYTES) onError(TOO_LARGE);
    else onText(await file.text());
  };

  return (
    <>
      <button disabled={disabled} onClick={() => picker.current?.click()}>
        Open file…
      </button>
      <input
        ref={picker}
        type="file"
        accept=".yaml,.yml,.json"
        hidden
        onChange={({ currentTarget }) => void read(currentTarget).catch((error) => onError(messageOf(error)))}
      />
    </>
  );
}

function Deletions({ services }: { services: string[] }) {
  const [these, they] = services.length === 1 ? ["the service", "it is"] : ["the services", "they are"];
  return (
    <Note tone="bad">
      This deletes {these} <strong>{services.join(", ")}</strong>, because {they} not in the file. Volumes are kept.
    </Note>
  );
}

function confirmationOf(deletions: string[]) {
  if (deletions.length === 0) return "Deploy";
  return `Delete ${deletions.length === 1 ? deletions[0] : `${deletions.length} services`} and deploy`;
}

/** Shows a dry run, and deploys the input of that dry run. */
function Review({ draft, dryRun, onClose }: { draft: string; dryRun: Attempt; onClose: () => void }) {
  const { input, report } = dryRun;
  const stack = `${input.namespace}/${input.name}`;
  const deletions = report && !report.error ? report.deletedServices : [];
  const deploy = () => Promise.resolve(void send(draft, { input, isDryRun: false, confirmedDeletions: deletions }));

  return (
    <Dialog
      title={report?.error ? `Cannot deploy stack ${stack}` : `Deploy stack ${stack}?`}
      label={confirmationOf(deletions)}
      danger={deletions.length > 0}
      isLoading={!report}
      run={report?.error ? undefined : deploy}
      onClose={onClose}
    >
      {report?.error && <Note tone="bad">{report.error}</Note>}
      {deletions.length > 0 && <Deletions services={deletions} />}
      <p class="muted" role="status">
        {!report
          ? "Checking what would change…"
          : report.error
            ? "The dry run failed. Nothing was changed."
            : "This is the plan. Nothing was changed yet."}
      </p>
      {report && report.lines.length > 0 && (
        <section class="plan" aria-label="Plan" tabIndex={0}>
          <CommandOutput lines={report.lines} />
        </section>
      )}
    </Dialog>
  );
}

function Actions({ draft, input, obstacle }: { draft: string; input: Input; obstacle?: string }) {
  const attempt = useStore(attempts)[draft];
  const [isReviewing, setReviewing] = useState(false);
  const check = () => void send(draft, { input, isDryRun: true });
  const review = () => {
    check();
    setReviewing(true);
  };

  return (
    <>
      <button disabled={Boolean(obstacle)} title={obstacle} onClick={check}>
        Dry run
      </button>
      <button disabled={Boolean(obstacle)} title={obstacle} onClick={review}>
        Deploy
      </button>
      {isReviewing && attempt && <Review draft={draft} dryRun={attempt} onClose={() => setReviewing(false)} />}
    </>
  );
}

function obstacleTo({ namespace, name, text }: Input, mayDeploy: boolean) {
  if (!NAMESPACE.test(namespace)) return INVALID_NAMESPACE;
  if (!mayDeploy) return FORBIDDEN;
  if (!name || !text.trim()) return "Enter a name and a Compose file.";
  return undefined;
}

/** Without a stack, the user names one in the selected namespace. */
export function DeployPage({ stack }: { stack?: Stack }) {
  const draft = stack ? `deploy/${stack.namespace}/${stack.name}` : NEW_STACK;
  const stored = useStoredSource(draft, stack);
  const original = stored?.source ?? EMPTY;
  const [text = original.text, setText] = useDraft(draft);
  const [typedName = "", setName] = useDraft(`${draft}:name`);
  const [variables = original.variables, setVariables] = useDraft(variablesOf(draft), true);
  const [line, setLine] = useState(1);
  const [fileError, setFileError] = useState("");

  const selectedNamespace = useStore(scope) || "default";
  const namespace = stack?.namespace ?? selectedNamespace;
  const name = stack?.name ?? typedName;
  const input = { namespace, name, text, variables };

  const attempt = useStore(attempts)[draft];
  const isLoading = stack !== undefined && !stored;
  const isBusy = isLoading || (attempt !== undefined && !attempt.report);
  const isEdited = text !== original.text || variables !== original.variables;
  const mayDeploy = useAllowed("patch", DEPLOYMENTS, { metadata: { namespace } });
  const obstacle = isBusy ? `Wait for the ${isLoading ? "stored file" : "result"}.` : obstacleTo(input, mayDeploy);

  const replaceText = (text: string) => {
    setText(text === original.text ? undefined : text);
    setFileError("");
  };
  const replaceVariables = (text: string) => setVariables(text === original.variables ? undefined : text);
  const trail = (
    <>
      <a href="#/stacks">Stacks</a> / {namespace}
    </>
  );

  return (
    <Page
      title={stack ? `Update ${name}` : "Deploy a stack"}
      trail={trail}
      actions={<Actions {...{ draft, input, obstacle }} />}
    >
      {!mayDeploy && <Note>{`You do not have permission to deploy stacks in the namespace ${namespace}.`}</Note>}
      {stored?.whyMissing && <Note>{`Enter the whole Compose file. ${stored.whyMissing}`}</Note>}
      <div class="fill split deploy">
        <section class="card" aria-label="Editor">
          <header>
            {!stack && (
              <label>
                Stack name
                <input readOnly={isBusy} value={name} onInput={(event) => setName(event.currentTarget.value)} />
              </label>
            )}
            <FilePicker disabled={isBusy} onText={replaceText} onError={setFileError} />
            {stored?.source && (
              <button disabled={isBusy || !isEdited} onClick={() => discard(draft)}>
                Discard draft
              </button>
            )}
            {isLoading && <span class="muted">Loading…</span>}
            {stored?.source && <span class="muted">{isEdited ? "Unsent draft" : "Last deployed"}</span>}
            <span class="count">Line {line}</span>
          </header>
          {fileError && <Note tone="bad">{fileError}</Note>}
          {/* The key keeps Undo from removing the stored file. */}
          <YamlEditor
            key={isLoading}
            label="Compose file"
            placeholder="Paste the stack's whole Compose file"
            readOnly={isBusy}
            value={text}
            onInput={replaceText}
            onLine={setLine}
          />
          <label class="footnote" for="variables">
            Variables
          </label>
          <textarea
            id="variables"
            class="code value"
            placeholder="NAME=VALUE, one on each line"
            rows={3}
            spellcheck={false}
            wrap="off"
            readOnly={isBusy}
            value={variables}
            onInput={(event) => replaceVariables(event.currentTarget.value)}
          />
          <p class="footnote">A deploy stores the file and the variables as a Secret of the stack.</p>
        </section>
        <Card title="Result">
          {attempt ? (
            <Verdict attempt={attempt} isCurrent={JSON.stringify(attempt.input) === JSON.stringify(input)} />
          ) : (
            <p class="empty">A dry run shows what a deploy would change.</p>
          )}
          <CommandOutput lines={attempt?.report?.lines ?? []} />
        </Card>
      </div>
    </Page>
  );
}
