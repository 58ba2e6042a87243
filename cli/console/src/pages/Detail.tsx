// The page of one object: its heading, its own tabs, and the tabs that every object has.

import type { ComponentChildren } from "preact";
import { useRef } from "preact/hooks";
import { useCollection } from "../api/collection";
import { type Diagnosis, useDiagnosis } from "../api/diagnosis";
import { escapeField, EVENTS, named, refersTo, type Resource, supports } from "../api/resources";
import type { ApiObject } from "../api/types";
import { capitalize } from "../model/format";
import { controllerOf, diagnosed, type Health, UNKNOWN } from "../model/health";
import { href, type Route } from "../router";
import { Age, Facts, labelChips, Link, Note, Page, Tabs } from "../ui/basics";
import { Causes } from "../ui/Causes";
import { Delete } from "../ui/Delete";
import { Yaml } from "../ui/Yaml";
import { EventTable } from "./Events";

interface View {
  /** What the object's status says. Its diagnosis takes precedence. */
  state?: Health;
  actions?: ComponentChildren;
  /** Shown above every tab. */
  banner?: ComponentChildren;
  /** Shown on the first tab, above `overview`. */
  facts: Record<string, ComponentChildren>;
  overview?: ComponentChildren;
  tabs?: Record<string, ComponentChildren>;
  /** Replaces the content of the YAML tab. */
  yaml?: ComponentChildren;
}

interface Props<T extends ApiObject> {
  resource: Resource<T>;
  route: Route;
  /** The path of the list that it belongs to. */
  section: string;
  /** That list's title, if it is not the capitalized path. */
  title?: string;
  /** Reads only the metadata and the printed columns. */
  asTable?: boolean;
  view: (object: T, diagnosis?: Diagnosis) => View;
}

export function Detail<T extends ApiObject>({ resource, route, section, title, asTable, view }: Props<T>) {
  const { namespace, name } = route;
  const { items, state, message } = useCollection(resource, { ...named(route), asTable });
  // A deleted object stays on the page, so that its last logs can still be read.
  const last = useRef<T>(undefined);
  const object = (last.current = items[0] ?? last.current);
  const isDeleted = state === "live" && items.length === 0;
  const { diagnosis, note } = useDiagnosis(resource, items[0]?.metadata, true);
  const trail = (
    <>
      <a href={`#/${section}`}>{title ?? capitalize(section)}</a> / {namespace && `${namespace} / `}
      {resource.kind}
    </>
  );
  if (!object) {
    return (
      <Page title={name} trail={trail}>
        {state === "loading" ? (
          <p class="empty">Loading…</p>
        ) : (
          <Note>{message ?? `This ${resource.kind} does not exist.`}</Note>
        )}
      </Page>
    );
  }

  const { state: own = UNKNOWN, actions, banner, facts, overview, yaml, tabs: ownTabs } = view(object, diagnosis);
  const health = diagnosed(own, diagnosis);
  const finalizers = (object.metadata.deletionTimestamp && object.metadata.finalizers) || [];
  const tabs = {
    Overview: (
      <>
        {note && <Note>{note}</Note>}
        {diagnosis && diagnosis.causes.length > 0 && <Causes diagnosis={diagnosis} />}
        {diagnosis?.notes?.map((note) => (
          <Note key={note}>{note}</Note>
        ))}
        <Facts facts={{ ...facts, ...commonFacts(object) }} />
        {overview}
      </>
    ),
    ...ownTabs,
    Events: <ObjectEvents object={object} />,
    YAML: yaml ?? <Yaml resource={resource} object={object} />,
  };
  const allActions = (
    <>
      {actions}
      {supports(resource, "delete") && <Delete resource={resource} object={object} />}
    </>
  );
  const isOverview = ["", "overview"].includes(route.tab);

  return (
    <Page
      title={name}
      trail={trail}
      health={isDeleted ? { tone: "idle", label: "Deleted" } : health}
      actions={!isDeleted && allActions}
    >
      <Tabs address={href(resource, route)} current={route.tab} tabs={tabs}>
        {isDeleted && <Note>This {resource.kind} was deleted. The page shows its last known state.</Note>}
        {!isDeleted && finalizers.length > 0 && (
          <Note>{`This ${resource.kind} is being deleted, and waits for ${finalizers.join(", ")}.`}</Note>
        )}
        {banner}
        {!isOverview && health.reason && <Note tone={health.tone}>{health.reason}</Note>}
      </Tabs>
    </Page>
  );
}

function commonFacts(object: ApiObject) {
  const { namespace, creationTimestamp, labels } = object.metadata;
  const owner = controllerOf(object);
  return {
    [owner?.kind ?? "Owner"]: owner && <Link {...owner} namespace={namespace} />,
    Created: <Age since={creationTimestamp} suffix="ago" />,
    Labels: labelChips(labels),
  };
}

function ObjectEvents({ object }: { object: ApiObject }) {
  const { kind, metadata } = object;
  const fieldSelector = `involvedObject.kind=${kind},involvedObject.name=${escapeField(metadata.name)}`;
  const events = useCollection(EVENTS, { namespace: metadata.namespace, fieldSelector });
  const items = events.items.filter(({ involvedObject }) => refersTo(involvedObject, object));
  return <EventTable source={{ ...events, items }} />;
}
