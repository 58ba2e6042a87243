// The backups in the repository, their schedule, and the contents of one (crates/api/src/skein_v1/backups.rs).

import { useEffect, useRef } from "preact/hooks";
import { useAllowed } from "../api/access";
import { refresh, type Report, useReport } from "../api/report";
import { BACKUPS, CLAIMS } from "../api/resources";
import { bytes, capitalize, shortImage } from "../model/format";
import type { Health, Tone } from "../model/health";
import type { Route } from "../router";
import { Action, change, FORBIDDEN } from "../ui/Action";
import { Age, Badge, Facts, Link, Note, Page } from "../ui/basics";
import { ageColumn, known, statusColumn, Table } from "../ui/Table";

const STATUS = "/skein/v1/backup-status";
const SETS = "/skein/v1/backup-sets";
const STATUS_INTERVAL_MS = 2000;
/** Each read runs restic. */
const REPOSITORY_INTERVAL_MS = 300_000;
const TONES: Record<string, Tone> = {
  complete: "good",
  partial: "warn",
  failed: "bad",
  passed: "good",
  damaged: "bad",
};

interface Run {
  id: string;
  ended: string;
  result: string;
  problems: string[];
  warnings: string[];
}

interface Check {
  ended: string;
  result: string;
  problem: string | null;
}

/** An agent before 0.4.0 omits the optional fields. */
interface Status {
  repository: string | null;
  node: string | null;
  everyS: number;
  keep: number;
  queued: string | null;
  running: string | null;
  last: Run | null;
  lastVolumeBackup?: Run | null;
  queuedVolumeBackup?: string | null;
  changed?: string[];
  policy?: { maxPauseMs: number | null; retention: Record<string, number>; checks: { everyS: number } };
  check?: { last: Check | null; damage: Check | null };
  restoring: [claim: string, node: string][];
  health: { lastSuccess: string | null; overdue: boolean };
}

interface Summary {
  id: string;
  cluster: string;
  time: string;
  result: string;
  bytes: number;
  volumes?: string[];
}

interface SavedVolume {
  name: string;
  claim: string;
  node: string;
  copy: { time: string; bytes: number; consistency?: string; pausedMs?: number } | null;
  problem: string | null;
}

interface Contents {
  cluster: string;
  time: string;
  images: string[];
  missingImages: string[];
  volumes: SavedVolume[];
  leftOut: string[];
  warnings: string[];
}

const resultOf = ({ result }: { result: string }): Health => ({
  tone: TONES[result] ?? "idle",
  label: capitalize(result),
});
const utc = (time: string) => time.replace("T", " ").replace(/(\.\d+)?Z$/, "");

function schedule(seconds: number) {
  if (seconds === 0) return "Off";
  const units = Object.entries({ d: 86_400, h: 3600, m: 60 });
  const [unit, length] = units.find(([, length]) => seconds % length === 0) ?? ["s", 1];
  return `Every ${seconds / length}${unit}`;
}

function kept({ keep, policy }: Status) {
  const periods = Object.entries(policy?.retention ?? {}).filter(([, count]) => count > 0);
  return [`The newest ${keep}`, ...periods.map(([period, count]) => `${count} ${period}`)].join(", ");
}

function Ended({ attempt }: { attempt: Run | Check }) {
  return (
    <>
      <Badge {...resultOf(attempt)} /> <Age since={attempt.ended} suffix="ago" />
    </>
  );
}

function ChangedVolumes({ claims }: { claims: string[] }) {
  if (claims.length === 0) return null;

  const [namespace, name] = claims.length === 1 ? claims.join().split("/") : ["NAMESPACE", "NAME"];
  return (
    <Note tone="warn">
      These volumes changed while they were read, so a database in their copies may be corrupt: {claims.join(", ")}. Let
      backups pause their pods with{" "}
      <code>
        skein annotate pvc {name} -n {namespace} skein.dev/backup-max-pause=10s
      </code>
      , or <code>skein backup configure --max-pause 10s</code> for all volumes. Or add a pre-backup hook, or accept such
      copies with <code>skein.dev/backup-max-pause=off</code>.
    </Note>
  );
}

function Notes({ tone, texts }: { tone: Tone; texts: string[] }) {
  return (
    <>
      {texts.map((text, index) => (
        <Note key={index} tone={tone}>
          {text}
        </Note>
      ))}
    </>
  );
}

function Progress({ report: { value, state, message } }: { report: Report<unknown> }) {
  if (state === "forbidden") return <Note>You do not have permission to see backups.</Note>;
  if (message) return <Note tone="warn">{message}</Note>;
  return value ? null : <p class="empty">Loading…</p>;
}

function BackUp({ status }: { status?: Status }) {
  const mayCreate = useAllowed("create", BACKUPS, { metadata: {} });
  const isUnderWay = Boolean(status?.running ?? status?.queued);
  const obstacle = !mayCreate
    ? FORBIDDEN
    : !status?.repository
      ? "Backups are not configured."
      : isUnderWay && "A backup is running.";
  const run = async () => {
    await change(SETS, { method: "POST" }, "The backup was requested.");
    refresh(STATUS);
  };
  return (
    <Action label="Back up now" title="Back up now?" obstacle={obstacle} run={run}>
      <p>
        The cluster's state, images and volumes are saved. Then only these backups are kept:{" "}
        {status && kept(status).toLowerCase()}.
      </p>
    </Action>
  );
}

function Settings({ status }: { status: Status }) {
  const { repository, node, everyS, queued, running, last, lastVolumeBackup, restoring, health, policy, check } =
    status;
  return (
    <>
      <Facts
        facts={{
          Repository: `${repository}${node ? ` on ${node}` : ""}`,
          Schedule: schedule(everyS),
          Kept: kept(status),
          Pauses: policy && (policy.maxPauseMs ? `At most ${policy.maxPauseMs / 1000}s` : "Only for annotated claims"),
          Checks: policy && schedule(policy.checks.everyS),
          Running: running && <Badge tone="busy" label={running} />,
          Queued: queued ?? status.queuedVolumeBackup,
          "Last attempt": last && <Ended attempt={last} />,
          "Last volume backup": lastVolumeBackup && <Ended attempt={lastVolumeBackup} />,
          "Last check": check?.last && <Ended attempt={check.last} />,
          "Last success": health.lastSuccess ? <Age since={health.lastSuccess} suffix="ago" /> : "Never",
        }}
      />
      {health.overdue && <Note tone="bad">A backup is overdue.</Note>}
      <Notes tone={last?.result === "failed" ? "bad" : "warn"} texts={last?.problems ?? []} />
      <Notes tone="warn" texts={last?.warnings ?? []} />
      <Notes tone="warn" texts={lastVolumeBackup?.problems.concat(lastVolumeBackup.warnings) ?? []} />
      <ChangedVolumes claims={status.changed ?? []} />
      {check?.damage && (
        <Note tone="bad">The repository is damaged: {check.damage.problem}. See 'skein backup status'.</Note>
      )}
      {check?.last?.result === "failed" && (
        <Note tone="warn">The repository could not be checked: {check.last.problem}</Note>
      )}
      <Notes tone="busy" texts={restoring.map(([claim, node]) => `Volume ${claim} waits to be restored on ${node}.`)} />
    </>
  );
}

/** `lastAttempt` changes when the repository may have changed. */
function BackupTable({ lastAttempt }: { lastAttempt?: string }) {
  const { value = [], ...report } = useReport<Summary[]>(SETS, REPOSITORY_INTERVAL_MS);
  const listed = useRef(lastAttempt);
  useEffect(() => {
    if (listed.current !== lastAttempt) refresh(SETS);
    listed.current = lastAttempt;
  }, [lastAttempt]);

  return (
    <Table<Summary>
      noun="backups"
      source={{ ...report, items: value }}
      rowKey={({ id }) => id}
      sortBy="Age"
      columns={[
        {
          title: "ID",
          essential: true,
          value: ({ id }) => id,
          render: ({ id }) => <a href={`#/backups/-/${id}`}>{id}</a>,
        },
        statusColumn(resultOf),
        { title: "Contents", value: ({ volumes }) => volumes?.join(", ") ?? "Cluster" },
        { title: "Finished (UTC)", width: 12, value: ({ time }) => utc(time) },
        { title: "Size", width: 7, descending: true, value: (row) => bytes(row.bytes), order: (row) => row.bytes },
        { title: "Cluster", width: 8, value: ({ cluster }) => cluster.slice(0, 8) },
        ageColumn("Age", ({ time }) => time),
      ]}
    />
  );
}

export function BackupsPage() {
  const report = useReport<Status>(STATUS, STATUS_INTERVAL_MS);
  const status = report.value;
  return (
    <Page title="Backups" actions={<BackUp status={status} />}>
      <Progress report={report} />
      {status && !status.repository && (
        <Note tone="warn">Backups are not configured. Run 'skein backup configure'.</Note>
      )}
      {status?.repository && <Settings status={status} />}
      {status?.repository && <BackupTable lastAttempt={[status.last?.id, status.lastVolumeBackup?.id].join()} />}
    </Page>
  );
}

function volumeHealth({ copy, problem }: SavedVolume): Health {
  if (!problem && copy?.consistency === "changed") return { tone: "warn", label: "Changed while read" };
  if (!problem) return { tone: "good", label: "Saved" };
  const reason = capitalize(problem);
  return copy ? { tone: "warn", label: "Older copy", reason } : { tone: "bad", label: "Missing", reason };
}

function consistency({ copy }: SavedVolume) {
  if (!copy?.consistency) return "–";
  return capitalize(copy.consistency) + (copy.pausedMs === undefined ? "" : `, paused ${copy.pausedMs} ms`);
}

function claimLink({ claim }: SavedVolume) {
  const [namespace, name] = claim.split("/");
  return (
    <Link kind={CLAIMS.kind} {...{ namespace, name }}>
      {claim}
    </Link>
  );
}

function BackupContents({ id, contents }: { id: string; contents: Contents }) {
  const { cluster, time, images, missingImages, volumes, leftOut, warnings } = contents;
  const imageHealth = (name: string): Health =>
    missingImages.includes(name) ? { tone: "bad", label: "Missing" } : { tone: "good", label: "Saved" };
  return (
    <>
      <Facts
        facts={{
          "State of (UTC)": utc(time),
          Cluster: cluster,
          "To restore a volume": <code>skein volume restore NAME --backup {id}</code>,
        }}
      />
      <Notes tone="warn" texts={warnings} />
      <ChangedVolumes
        claims={volumes.filter(({ copy }) => copy?.consistency === "changed").map(({ claim }) => claim)}
      />
      <Notes tone="idle" texts={leftOut.map((text) => `Left out: ${text}`)} />
      <Table<SavedVolume>
        noun="volumes"
        title="Volumes"
        source={known(volumes)}
        rowKey={({ name }) => name}
        columns={[
          { title: "Claim", essential: true, share: 3, value: ({ claim }) => claim, render: claimLink },
          statusColumn(volumeHealth),
          { title: "Consistency", value: consistency },
          { title: "Node", value: ({ node }) => node },
          { title: "Saved (UTC)", width: 12, value: ({ copy }) => (copy ? utc(copy.time) : "–") },
          {
            title: "Size",
            width: 7,
            descending: true,
            value: ({ copy }) => (copy ? bytes(copy.bytes) : "–"),
            order: ({ copy }) => copy?.bytes ?? -1,
          },
        ]}
      />
      <Table<string>
        noun="images"
        title="Images"
        source={known([...new Set([...images, ...missingImages])])}
        rowKey={(name) => name}
        columns={[{ title: "Name", essential: true, value: shortImage }, statusColumn(imageHealth)]}
      />
    </>
  );
}

export function BackupPage({ name }: Route) {
  const report = useReport<Contents>(`${SETS}/${name}`, REPOSITORY_INTERVAL_MS);
  return (
    <Page title={name} trail={<a href="#/backups">Backups</a>}>
      <Progress report={report} />
      {report.value && <BackupContents id={name} contents={report.value} />}
    </Page>
  );
}
