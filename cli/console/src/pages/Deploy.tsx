// Creates or updates a stack from a Compose file, as `skein stack deploy` does.

import { useRef, useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { codeOf, messageOf, request } from "../api/http";
import { DEPLOYMENTS } from "../api/resources";
import { scope, stackHref } from "../router";
import { Store, useStore } from "../store";
import { Action, FORBIDDEN } from "../ui/Action";
import { Card, Note, Page, Prose, withoutEscapes } from "../ui/basics";
import { removeFromStorage, useDraft } from "../ui/drafts";
import { INVALID_NAMESPACE, lineOf, NAMESPACE } from "./Apply";

/** A deploy pulls images, and waits for the services that others depend on. */
const TIMEOUT_MS = 3_600_000;
const MOST_BYTES = 1 << 20;
const TOO_LARGE = "The file and its variables are larger than 1 MiB: use 'skein stack deploy'.";

/** For this and the report, see cli/commands/src/commands/console/stacks.rs. */
interface Input {
  namespace: string;
  name: string;
  text: string;
  variables: string;
}

interface Report {
  lines: string[];
  error: string | null;
}

interface Attempt {
  input: Input;
  isDryRun: boolean;
  /** Not set while it runs. */
  report?: Report;
}

/** The last attempt of each draft. It outlives a visit to another page. */
const attempts = new Store<Record<string, Attempt>>({});

async function fetchReport({ input, isDryRun }: Attempt): Promise<Report> {
  const { namespace, ...fields } = input;
  if (new Blob([input.text, input.variables]).size > MOST_BYTES) return { lines: [], error: TOO_LARGE };

  try {
    const options = { method: "POST", body: { ...fields, isDryRun }, timeoutMs: TIMEOUT_MS };
    return await request<Report>(`/console/stacks/${namespace}`, options);
  } catch (error) {
    const isUncertain = !isDryRun && codeOf(error) === 0;
    const advice = isUncertain ? " A part of the stack may have been deployed." : "";
    return { lines: [], error: messageOf(error) + advice };
  }
}

async function send(draft: string, attempt: Attempt) {
  attempts.set({ ...attempts.value, [draft]: attempt });
  const report = await fetchReport(attempt);
  attempts.set({ ...attempts.value, [draft]: { ...attempt, report } });

  // The text may contain passwords.
  if (!attempt.isDryRun && !report.error) removeFromStorage(draft);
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

/** What a command has printed. */
export function CommandOutput({ lines }: { lines: string[] }) {
  return (
    <ul class="feed">
      {lines.map(withoutEscapes).map((line, index) => (
        <li key={index} class={line.startsWith("Warning:") ? "warn toned" : undefined}>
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

function Actions({ draft, input, obstacle }: { draft: string; input: Input; obstacle?: string }) {
  const start = (isDryRun: boolean) => void send(draft, { input, isDryRun });
  const title = `Deploy stack ${input.namespace}/${input.name}?`;

  return (
    <>
      <button disabled={Boolean(obstacle)} title={obstacle} onClick={() => start(true)}>
        Dry run
      </button>
      <Action label="Deploy" title={title} obstacle={obstacle} run={() => Promise.resolve(start(false))}>
        <p>
          If the stack exists, its services, secrets, configs and networks that are not in this file are deleted.
          Volumes are kept.
        </p>
      </Action>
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
export function DeployPage({ stack }: { stack?: { namespace: string; name: string } }) {
  const draft = stack ? `deploy/${stack.namespace}/${stack.name}` : "deploy";
  const [text = "", setText] = useDraft(draft);
  const [typedName = "", setName] = useDraft(`${draft}:name`);
  const [variables = "", setVariables] = useDraft(`${draft}:variables`, true);
  const [line, setLine] = useState(1);
  const [fileError, setFileError] = useState("");

  const selectedNamespace = useStore(scope) || "default";
  const namespace = stack?.namespace ?? selectedNamespace;
  const name = stack?.name ?? typedName;
  const input = { namespace, name, text, variables };

  const attempt = useStore(attempts)[draft];
  const isBusy = attempt !== undefined && !attempt.report;
  const mayDeploy = useAllowed("patch", DEPLOYMENTS, { metadata: { namespace } });
  const obstacle = isBusy ? "Wait for the result." : obstacleTo(input, mayDeploy);

  const replaceText = (text: string) => {
    setText(text || undefined);
    setFileError("");
  };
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
            <span class="count">Line {line}</span>
          </header>
          {fileError && <Note tone="bad">{fileError}</Note>}
          <textarea
            class="code"
            aria-label="Compose file"
            placeholder="Paste the stack's whole Compose file"
            spellcheck={false}
            wrap="off"
            readOnly={isBusy}
            value={text}
            onInput={(event) => replaceText(event.currentTarget.value)}
            onKeyUp={(event) => setLine(lineOf(event.currentTarget))}
            onClick={(event) => setLine(lineOf(event.currentTarget))}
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
            onInput={(event) => setVariables(event.currentTarget.value)}
          />
        </section>
        <Card title="Result">
          {attempt ? (
            <Verdict attempt={attempt} isCurrent={JSON.stringify(attempt.input) === JSON.stringify(input)} />
          ) : (
            <p class="empty">A dry run lists the stack's objects and warnings.</p>
          )}
          <CommandOutput lines={attempt?.report?.lines ?? []} />
        </Card>
      </div>
    </Page>
  );
}
