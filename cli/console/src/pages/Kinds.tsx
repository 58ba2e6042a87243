// The lists of kinds, and the objects of any kind in the columns that the API prints for it.

import { useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import { isCustom, qualifiedName, useServedKinds } from "../api/discovery";
import { DEFINITIONS, groupOf, isRoute, named, type Resource } from "../api/resources";
import type { ApiObject, Cell } from "../api/types";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Age, Note, Page } from "../ui/basics";
import { problemColumn } from "../ui/Causes";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { RoutePage } from "./Routes";

export const CUSTOM_KINDS = { path: "custom", title: "Custom resources" };
export const ALL_KINDS = { path: "kinds", title: "All kinds" };
const SECONDS: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400, y: 31_536_000 };

const scopeOf = ({ namespaced }: Resource) => (namespaced ? "Namespaced" : "Cluster");

export function KindsPage() {
  return (
    <Page title={ALL_KINDS.title}>
      <Table<Resource>
        noun="kinds"
        source={useServedKinds()}
        rowKey={qualifiedName}
        columns={[
          {
            title: "Kind",
            essential: true,
            value: ({ kind, plural }) => `${kind} ${plural}`,
            render: (resource) => <a href={`#/${qualifiedName(resource)}`}>{resource.kind}</a>,
          },
          { title: "API version", essential: true, value: ({ apiVersion }) => apiVersion },
          { title: "Scope", width: 8, value: scopeOf },
        ]}
      />
    </Page>
  );
}

interface Definition {
  name: string;
  /** Absent while the kind is not served. */
  resource?: Resource;
}

export function DefinitionsPage() {
  // As a table, because the definitions themselves can have many megabytes.
  const definitions = useCollection(DEFINITIONS, { asTable: true });
  const kinds = useServedKinds(definitions.items);
  const served = new Map(kinds.items.filter(isCustom).map((resource) => [qualifiedName(resource), resource]));
  const [source, names] =
    definitions.state === "forbidden" || kinds.state === "loading"
      ? [kinds, [...served.keys()]]
      : [definitions, definitions.items.map(({ metadata }) => metadata.name)];
  return (
    <Page title={CUSTOM_KINDS.title}>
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
            value: ({ resource }) => (resource ? scopeOf(resource) : ""),
          },
        ]}
      />
    </Page>
  );
}

/** The list of a kind without a page of its own, or one of its objects. */
export function KindPage(route: Route) {
  const { items, state, message } = useServedKinds();
  const resource = items.find((one) => qualifiedName(one) === route.page);
  if (resource && !route.name) return <ObjectsPage resource={resource} />;
  if (resource)
    return isRoute(resource) ? <RoutePage {...{ resource, route }} /> : <ObjectPage {...{ resource, route }} />;
  if (state === "loading") return <p class="empty">Loading…</p>;

  const absence = route.page.includes(".")
    ? "The cluster has no such kind."
    : "The console has no page at this address.";
  return (
    <Page title="Not found">
      <Note>{message ?? absence}</Note>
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

/** The cells of the kind's own columns. The name and the age are shown as for every kind. */
const ownCells = (object?: ApiObject) => object?.cells?.slice(1).filter(({ column }) => column.name !== "Age") ?? [];

function ObjectsPage({ resource }: { resource: Resource }) {
  const namespace = useStore(scope);
  const source = useCollection(resource, { namespace, asTable: true });
  const health = problemColumn(useProblems(resource.namespaced ? namespace : ""), source.items);
  const titles = new Set([NAME.title, NAMESPACE.title, health && health.title]);
  const own = ownCells(source.items[0]).flatMap(({ column }, index): Column<ApiObject>[] => {
    if (column.priority) return [];
    // A table identifies its columns by their titles.
    const title = titles.has(column.name) ? `${column.name} (${index + 1})` : column.name;
    titles.add(title);
    return [{ title, value: (row) => text(ownCells(row)[index]), render: (row) => show(ownCells(row)[index]) }];
  });
  const section = isCustom(resource) ? CUSTOM_KINDS : ALL_KINDS;
  const trail = (
    <>
      <a href={`#/${section.path}`}>{section.title}</a> / {groupOf(resource) || "core"}
    </>
  );
  return (
    <Page title={resource.kind} trail={trail}>
      <Table
        noun={resource.plural}
        source={source}
        rowKey={byUid}
        columns={[NAME, resource.namespaced && !namespace && NAMESPACE, health, ...own, AGE]}
      />
    </Page>
  );
}

function ObjectPage({ resource, route }: { resource: Resource; route: Route }) {
  const cells = ownCells(useCollection(resource, { ...named(route), asTable: true }).items[0]);
  const facts = Object.fromEntries(cells.map((cell) => [cell.column.name, show(cell)]));
  return <Detail {...{ resource, route }} section={route.page} title={route.page} view={() => ({ facts })} />;
}
