// The page of one object: its heading, its own tabs, and the tabs that every object has.

import type { ComponentChildren } from "preact";
import { useRef } from "preact/hooks";
import { useCollection } from "../api/collection";
import { EVENTS, refersTo, type Resource } from "../api/resources";
import type { ApiObject } from "../api/types";
import { capitalize } from "../model/format";
import { controllerOf, type Health } from "../model/health";
import { href, type Route } from "../router";
import { Age, Facts, labelChips, Link, Note, Page } from "../ui/basics";
import { Yaml } from "../ui/Yaml";
import { EventTable } from "./Events";

interface View {
  health?: Health;
  actions?: ComponentChildren;
  /** Shown on the first tab, above `overview`. */
  facts: Record<string, ComponentChildren>;
  overview?: ComponentChildren;
  tabs?: Record<string, ComponentChildren>;
  editable?: boolean;
}

interface Props<T extends ApiObject> {
  resource: Resource<T>;
  route: Route;
  /** The path of the list that it belongs to. */
  section: string;
  view: (object: T) => View;
}

export function Detail<T extends ApiObject>({ resource, route, section, view }: Props<T>) {
  const { namespace, name } = route;
  const { items, state, message } = useCollection(resource, { namespace, fieldSelector: `metadata.name=${name}` });
  // A deleted object stays on the page, so that its last logs can still be read.
  const last = useRef<T>();
  const object = (last.current = items[0] ?? last.current);
  const isDeleted = state === "live" && items.length === 0;
  const trail = (
    <>
      <a href={`#/${section}`}>{section.includes(".") ? section : capitalize(section)}</a> /{" "}
      {namespace && `${namespace} / `}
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
  const { health, actions, facts, overview, editable, ...own } = view(object);
  const tabs = {
    Overview: (
      <>
        <Facts facts={{ ...facts, ...commonFacts(object) }} />
        {overview}
      </>
    ),
    ...own.tabs,
    Events: <ObjectEvents object={object} />,
    YAML: <Yaml resource={resource} object={object} editable={editable} />,
  };
  const [title, content] = Object.entries(tabs).find(([title]) => title.toLowerCase() === route.tab) ?? [
    "Overview",
    tabs.Overview,
  ];
  return (
    <Page
      title={name}
      trail={trail}
      health={isDeleted ? { tone: "idle", label: "Deleted" } : health}
      actions={!isDeleted && actions}
    >
      <nav class="tabs" aria-label="Tabs">
        {Object.keys(tabs).map((one) => (
          <a
            key={one}
            href={`${href(resource, route)}/${one.toLowerCase()}`}
            aria-current={one === title ? "page" : undefined}
          >
            {one}
          </a>
        ))}
      </nav>
      {isDeleted ? (
        <Note>This {resource.kind} was deleted. The page shows its last known state.</Note>
      ) : (
        health?.reason && <Note tone={health.tone}>{health.reason}</Note>
      )}
      {content}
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
  const fieldSelector = `involvedObject.kind=${kind},involvedObject.name=${metadata.name}`;
  const events = useCollection(EVENTS, { namespace: metadata.namespace, fieldSelector });
  const items = events.items.filter(({ involvedObject }) => refersTo(involvedObject, object));
  return <EventTable source={{ ...events, items }} />;
}
