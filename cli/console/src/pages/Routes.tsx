// The Gateway API's routes, which exist only if its definitions are installed.

import { useMemo } from "preact/hooks";
import { useCollections } from "../api/collection";
import type { Diagnosis, Problems } from "../api/diagnosis";
import { useServedKinds } from "../api/discovery";
import { GATEWAY_GROUP, isRoute, type Resource } from "../api/resources";
import type { GatewayRoute } from "../api/types";
import { diagnosed, type Health } from "../model/health";
import type { Route } from "../router";
import { Link } from "../ui/basics";
import { Backends } from "../ui/Causes";
import { AGE, byUid, NAME_AND_KIND, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";

export function useRouteKinds(): Resource<GatewayRoute>[] {
  const { items } = useServedKinds();
  return useMemo(() => items.filter(isRoute), [items]);
}

function stateOf({ status }: GatewayRoute): Health {
  const conditions = status?.parents?.flatMap(({ conditions = [] }) => conditions) ?? [];
  const refusal = conditions.find(({ type, status }) => /^(Accepted|ResolvedRefs)$/.test(type) && status === "False");
  if (refusal) return { tone: "warn", label: refusal.reason ?? "Not accepted", reason: refusal.message };

  const isAccepted = conditions.some(({ type, status }) => type === "Accepted" && status === "True");
  return isAccepted ? { tone: "good", label: "Accepted" } : { tone: "idle", label: "Pending" };
}

const hostsOf = ({ spec }: GatewayRoute) => spec?.hostnames?.join(", ") || "Those of its Gateway";
const parentsOf = ({ spec }: GatewayRoute) => spec?.parentRefs ?? [];

function servicesOf({ spec }: GatewayRoute) {
  const backends = spec?.rules?.flatMap(({ backendRefs = [] }) => backendRefs) ?? [];
  return [...new Set(backends.map(({ name }) => name))].join(", ");
}

function parentLinks(route: GatewayRoute) {
  return parentsOf(route).map(({ group = GATEWAY_GROUP, kind = "Gateway", namespace, name }, index) => (
    <div key={index}>
      <Link apiVersion={`${group}/v1`} kind={kind} namespace={namespace ?? route.metadata.namespace} name={name} />
    </div>
  ));
}

interface TableProps {
  kinds: Resource<GatewayRoute>[];
  namespace: string;
  problems: Problems;
}

export function RouteTable({ kinds, namespace, problems }: TableProps) {
  const health = (route: GatewayRoute) => diagnosed(stateOf(route), problems.find(route.kind, route.metadata));
  return (
    <Table<GatewayRoute>
      noun="routes"
      title="Routes"
      source={useCollections(kinds, { namespace })}
      rowKey={byUid}
      columns={[
        NAME_AND_KIND,
        !namespace && NAMESPACE,
        { ...statusColumn(health), width: 8.5 },
        { title: "Hosts", share: 2.5, value: hostsOf },
        { title: "Services", share: 2, value: servicesOf },
        {
          title: "Gateways",
          width: 12,
          value: (route) => String(parentsOf(route).map(({ name }) => name)),
          render: parentLinks,
        },
        AGE,
      ]}
    />
  );
}

export function RoutePage({ resource, route }: { resource: Resource<GatewayRoute>; route: Route }) {
  const view = (object: GatewayRoute, diagnosis?: Diagnosis) => ({
    state: stateOf(object),
    facts: { Hosts: hostsOf(object), Gateways: parentLinks(object), Services: servicesOf(object) },
    overview: diagnosis && diagnosis.backends.length > 0 && <Backends diagnosis={diagnosis} />,
  });
  return <Detail resource={resource} route={route} section="ingresses" view={view} />;
}
