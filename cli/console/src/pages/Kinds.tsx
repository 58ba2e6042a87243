// Definitions of custom kinds, and their objects in the columns that each definition chooses.

import { useEffect } from "preact/hooks";
import { useCollection } from "../api/collection";
import { customKinds, definitionName, discover } from "../api/discovery";
import { DEFINITIONS, groupOf, type Resource } from "../api/resources";
import type { ApiObject, Cell } from "../api/types";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Age, Note, Page } from "../ui/basics";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";

const REFRESH_MS = 10_000;
const SECTION = { path: "custom", title: "Custom resources" };
const SECONDS: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400, y: 31_536_000 };

/** Discovery cannot be watched. A change of `cause` reads it again at once. */
function useCustomKinds(cause?: unknown) {
  useEffect(() => {
    void discover();
    const timer = setInterval(() => document.hidden || void discover(), REFRESH_MS);
    return () => clearInterval(timer);
  }, [cause]);
  return useStore(customKinds);
}

interface Definition {
  name: string;
  /** Absent while the kind is not served. */
  resource?: Resource;
}

export function DefinitionsPage() {
  // As a table, because the definitions themselves can have many megabytes.
  const definitions = useCollection(DEFINITIONS, { asTable: true });
  const kinds = useCustomKinds(definitions.items);
  const served = new Map(kinds.items.map((resource) => [definitionName(resource), resource]));
  const [source, names] =
    definitions.state === "forbidden" || kinds.state === "loading"
      ? [kinds, [...served.keys()]]
      : [definitions, definitions.items.map(({ metadata }) => metadata.name)];
  return (
    <Page title={SECTION.title}>
      <Table<Definition>
        noun="definitions"
        source={{ ...source, items: names.map((name) => ({ name, resource: served.get(name) })) }}
        rowKey={({ name }) => name}
        hint="An operator's chart usually installs them."
        columns={[
          {
            title: "Name",
            essential: true,
            value: ({ name }) => name,
            render: ({ name, resource }) => (resource ? <a href={`#/${name}`}>{name}</a> : name),
          },
          statusColumn(({ resource }) =>
            resource ? { tone: "good", label: "Served" } : { tone: "warn", label: "Not served" },
          ),
          { title: "Kind", width: 14, value: ({ resource }) => resource?.kind ?? "" },
          { title: "Version", width: 7, value: ({ resource }) => resource?.apiVersion.split("/")[1] ?? "" },
          {
            title: "Scope",
            width: 8,
            value: ({ resource }) => (resource ? (resource.namespaced ? "Namespaced" : "Cluster") : ""),
          },
        ]}
      />
    </Page>
  );
}

/** The list of a custom kind, or one of its objects. */
export function CustomPage(route: Route) {
  const { items, state, message } = useCustomKinds();
  const resource = items.find((one) => definitionName(one) === route.page);
  if (resource) return route.name ? <ObjectPage {...{ resource, route }} /> : <ObjectsPage resource={resource} />;
  return (
    <Page title={route.page}>
      {state === "loading" ? <p class="empty">Loading…</p> : <Note>{message ?? "The cluster has no such kind."}</Note>}
    </Page>
  );
}

const text = (cell?: Cell) => (typeof cell?.value === "number" ? cell.value : String(cell?.value ?? ""));

/** The API sends a date as an age, such as `5m3s`, which must keep counting. */
function show(cell?: Cell) {
  const age = String(text(cell));
  if (cell?.column.type !== "date" || !/^(\d+[smhdy])+$/.test(age)) return age;
  const parts = [...age.matchAll(/(\d+)(\D)/g)].map(([, count, unit = ""]) => Number(count) * (SECONDS[unit] ?? 0));
  return <Age since={new Date(cell.received - 1000 * parts.reduce((sum, part) => sum + part)).toISOString()} />;
}

/** The cells of the definition's own columns. The name and the age are shown as for every kind. */
const ownCells = (object?: ApiObject) => object?.cells?.slice(1).filter(({ column }) => column.name !== "Age") ?? [];

function ObjectsPage({ resource }: { resource: Resource }) {
  const namespace = useStore(scope);
  const source = useCollection(resource, { namespace, asTable: true });
  const titles = new Set([NAME.title, NAMESPACE.title]);
  const own = ownCells(source.items[0]).flatMap(({ column }, index): Column<ApiObject>[] => {
    if (column.priority) return [];
    // A table identifies its columns by their titles.
    const title = titles.has(column.name) ? `${column.name} (${index + 1})` : column.name;
    titles.add(title);
    return [{ title, value: (row) => text(ownCells(row)[index]), render: (row) => show(ownCells(row)[index]) }];
  });
  const trail = (
    <>
      <a href={`#/${SECTION.path}`}>{SECTION.title}</a> / {groupOf(resource)}
    </>
  );
  return (
    <Page title={resource.kind} trail={trail}>
      <Table
        noun={resource.plural}
        source={source}
        rowKey={byUid}
        columns={[NAME, resource.namespaced && !namespace && NAMESPACE, ...own, AGE]}
      />
    </Page>
  );
}

function ObjectPage({ resource, route }: { resource: Resource; route: Route }) {
  const filter = { namespace: route.namespace, fieldSelector: `metadata.name=${route.name}`, asTable: true };
  const cells = ownCells(useCollection(resource, filter).items[0]);
  const facts = Object.fromEntries(cells.map((cell) => [cell.column.name, show(cell)]));
  return <Detail {...{ resource, route }} section={route.page} title={route.page} view={() => ({ facts })} />;
}
