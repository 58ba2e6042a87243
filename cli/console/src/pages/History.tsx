// The cluster's history, newest first.

import { useReport } from "../api/report";
import type { Tone } from "../model/health";
import { Badge, Link, Page } from "../ui/basics";
import { ageColumn, type Column, Table } from "../ui/Table";

const INTERVAL_MS = 2000;

interface Entry {
  time: string;
  event: string;
  node: string;
  detail: string;
}

/** Times have only seconds, so the position orders the entries. */
type Row = Entry & { position: number };

const TONES: Record<string, Tone> = {
  QuorumLost: "bad",
  NodeDied: "bad",
  AgentStopped: "warn",
  NodeUnfit: "bad",
  NodeFit: "good",
  NodeReturned: "good",
  NodeJoined: "good",
};

const COLUMNS: Column<Row>[] = [
  { ...ageColumn<Row>("Age", ({ time }) => time, 4.5), order: ({ position }) => -position, essential: true },
  { title: "Time (UTC)", width: 11.5, value: ({ time }) => time.replace("T", " ").replace("Z", "") },
  {
    title: "Event",
    width: 10.5,
    essential: true,
    value: ({ event }) => event,
    render: ({ event }) => <Badge tone={TONES[event] ?? "idle"} label={event} />,
  },
  {
    title: "Node",
    essential: true,
    value: ({ node }) => node,
    render: ({ node }) => <Link kind="Node" name={node} />,
  },
  { title: "Detail", share: 3, value: ({ detail }) => detail },
];

export function HistoryPage() {
  const { value = [], ...status } = useReport<Entry[]>("/skein/v1/history", INTERVAL_MS);
  const items = value.map((entry, position) => ({ ...entry, position }));
  return (
    <Page title="History">
      <Table
        noun="entries"
        source={{ ...status, items }}
        rowKey={({ position }) => String(position)}
        hint="The history starts once every node is upgraded."
        columns={COLUMNS}
      />
    </Page>
  );
}
