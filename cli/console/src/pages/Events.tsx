// Events, newest first.

import { useState } from "preact/hooks";
import { type Snapshot, useCollection } from "../api/collection";
import { EVENTS } from "../api/resources";
import type { Event } from "../api/types";
import { scope } from "../router";
import { useStore } from "../store";
import { Badge, Link, Page } from "../ui/basics";
import { ageColumn, byUid, type Column, NAMESPACE, Table } from "../ui/Table";

export const lastSeen = (event: Event) => event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;

/** Sorts the newest first. Timestamps have only seconds. */
export const recency = (event: Event) => -Number(event.metadata.resourceVersion);

const REASON: Column<Event> = {
  title: "Reason",
  width: 11,
  value: ({ type = "", reason = "" }) => `${reason} (${type})`,
  render: ({ type, reason = "" }) => <Badge tone={type === "Warning" ? "warn" : "idle"} label={reason} />,
};

const OBJECT: Column<Event> = {
  title: "Object",
  share: 2.5,
  value: ({ involvedObject: { kind, name } }) => `${kind} ${name}`,
  render: ({ involvedObject }) => (
    <>
      <span class="muted">{involvedObject.kind}</span> <Link {...involvedObject} />
    </>
  ),
};

const MESSAGE: Column<Event> = {
  title: "Message",
  share: 5,
  essential: true,
  value: ({ message = "", count = 1 }) => (count > 1 ? `${message} (${count} times)` : message),
};

export function EventTable({ source, context = [] }: { source: Snapshot<Event>; context?: (Column<Event> | false)[] }) {
  const [onlyWarnings, setOnlyWarnings] = useState(false);
  const items = onlyWarnings ? source.items.filter(({ type }) => type === "Warning") : source.items;
  return (
    <Table
      noun="events"
      source={{ ...source, items }}
      rowKey={byUid}
      hint="They are kept for one hour."
      columns={[{ ...ageColumn("Age", lastSeen), order: recency, essential: true }, REASON, ...context, MESSAGE]}
      controls={
        <label>
          <input type="checkbox" onChange={(event) => setOnlyWarnings(event.currentTarget.checked)} /> Warnings only
        </label>
      }
    />
  );
}

export function EventsPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Events">
      <EventTable source={useCollection(EVENTS, { namespace })} context={[!namespace && NAMESPACE, OBJECT]} />
    </Page>
  );
}
