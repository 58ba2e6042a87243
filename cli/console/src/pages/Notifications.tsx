// The receivers of notifications, and what they were told (crates/api/src/skein_v1/notifications.rs).

import { useReport } from "../api/report";
import { duration } from "../model/format";
import type { Health } from "../model/health";
import { Card, Facts, Note, Page } from "../ui/basics";
import { known, statusColumn, Table } from "../ui/Table";

const INTERVAL_MS = 5000;

interface Receiver {
  name: string;
  format: string;
  origin: string;
  pending: number;
  failure?: { since: string; error: string } | null;
  /** Absent if it gets only the basic alerts. */
  filter?: { namespaces: string[]; severity: string };
  silencedUntil?: string;
}

interface Status {
  receivers: Receiver[];
  heartbeat: { origin: string; everySeconds: number } | null;
  problems: string[];
}

function stateOf({ failure, silencedUntil = "" }: Receiver): Health {
  if (failure) return { tone: "bad", label: "Failing", reason: failure.error };

  const silence = Date.parse(silencedUntil) - Date.now();
  return silence > 0 ? { tone: "idle", label: `Silenced for ${duration(silence)}` } : { tone: "good", label: "Active" };
}

function filterOf({ filter }: Receiver) {
  if (!filter) return "Basic alerts";

  const problems = filter.severity === "critical" ? "Critical problems" : "All problems";
  return filter.namespaces.length > 0 ? `${problems} in ${filter.namespaces.join(", ")}` : problems;
}

function Settings({ receivers, heartbeat, problems }: Status) {
  return (
    <>
      <Table<Receiver>
        noun="receivers"
        title="Receivers"
        source={known(receivers)}
        rowKey={({ name }) => name}
        hint={
          <>
            Add one with <code>skein notifications add</code>.
          </>
        }
        columns={[
          { title: "Name", essential: true, value: ({ name }) => name },
          statusColumn(stateOf),
          { title: "Host", share: 2, value: ({ origin }) => origin },
          { title: "Format", width: 5.5, value: ({ format }) => format },
          { title: "Receives", share: 2, value: filterOf },
          { title: "Pending", width: 5.5, descending: true, value: ({ pending }) => pending },
        ]}
      />
      <Facts facts={{ Heartbeat: heartbeat ? `Every ${heartbeat.everySeconds}s to ${heartbeat.origin}` : "Off" }} />
      {problems.length > 0 && (
        <Card title="Announced and not resolved">
          <ul class="feed">
            {problems.map((problem, index) => (
              <li key={index}>{problem}</li>
            ))}
          </ul>
        </Card>
      )}
    </>
  );
}

export function NotificationsPage() {
  const { value, state, message } = useReport<Status>("/skein/v1/notifications", INTERVAL_MS);
  return (
    <Page title="Notifications">
      {state === "loading" && <p class="empty">Loading…</p>}
      {state === "forbidden" && <Note>You do not have permission to see notifications.</Note>}
      {state === "failed" && <Note tone="warn">{message}</Note>}
      {value && <Settings {...value} />}
    </Page>
  );
}
