// The list of Ingresses and routes, and the page of one Ingress.

import { useCollection } from "../api/collection";
import { type Diagnosis, useProblems } from "../api/diagnosis";
import { INGRESSES } from "../api/resources";
import type { Backend, Ingress } from "../api/types";
import { diagnosed, type Health, UNKNOWN } from "../model/health";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Link, Page } from "../ui/basics";
import { Backends, ProblemsNote } from "../ui/Causes";
import { AGE, byUid, known, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { RouteTable, useRouteKinds } from "./Routes";
import { loadBalancerAddresses } from "./Services";

const HEALTHY: Health = { tone: "good", label: "Healthy" };

interface Rule extends Backend {
  id: number;
  host: string;
  path: string;
}

function rulesOf({ spec: { rules = [], defaultBackend } }: Ingress): Rule[] {
  const all = rules.flatMap(
    ({ host = "*", http }) => http?.paths.map(({ path = "/", backend }) => ({ host, path, ...backend })) ?? [],
  );
  if (defaultBackend) all.push({ host: "*", path: "(default)", ...defaultBackend });
  return all.map((rule, id) => ({ ...rule, id }));
}

const distinct = (ingress: Ingress, field: (rule: Rule) => string | undefined) =>
  [...new Set(rulesOf(ingress).map(field))].join(", ");

/** An Ingress usually has the address of every node. */
function firstAddress(ingress: Ingress) {
  const [first, ...others] = loadBalancerAddresses(ingress);
  return (
    <>
      {first} {others.length > 0 && <small>and {others.length} more</small>}
    </>
  );
}

export function IngressesPage() {
  const namespace = useStore(scope);
  const problems = useProblems(namespace);
  const routeKinds = useRouteKinds();
  const hasRoutes = routeKinds.length > 0;
  const health = ({ kind, metadata }: Ingress) =>
    diagnosed(problems.isComplete ? HEALTHY : UNKNOWN, problems.find(kind, metadata));
  return (
    <Page title={hasRoutes ? "Ingresses and routes" : "Ingresses"}>
      <ProblemsNote problems={problems} />
      <Table<Ingress>
        noun="Ingresses"
        title={hasRoutes ? "Ingresses" : undefined}
        source={useCollection(INGRESSES, { namespace })}
        rowKey={byUid}
        hint="An Ingress routes HTTP requests to Services."
        columns={[
          NAME,
          !namespace && NAMESPACE,
          { ...statusColumn(health), width: 8.5 },
          { title: "Hosts", share: 2.5, value: (ingress) => distinct(ingress, ({ host }) => host) },
          { title: "Services", share: 2, value: (ingress) => distinct(ingress, ({ service }) => service?.name) },
          {
            title: "Addresses",
            width: 8.5,
            value: (ingress) => loadBalancerAddresses(ingress).join(", "),
            render: firstAddress,
          },
          { title: "TLS", width: 3.5, value: ({ spec }) => (spec.tls?.length ? "Yes" : "No") },
          AGE,
        ]}
      />
      {hasRoutes && <RouteTable kinds={routeKinds} namespace={namespace} problems={problems} />}
    </Page>
  );
}

export function IngressPage(route: Route) {
  const view = (ingress: Ingress, diagnosis?: Diagnosis) => ({
    state: diagnosis?.health === "healthy" ? HEALTHY : UNKNOWN,
    facts: {
      Class: ingress.spec.ingressClassName,
      Addresses: loadBalancerAddresses(ingress).join(", "),
      TLS: ingress.spec.tls?.flatMap(({ hosts = ["*"] }) => hosts).join(", ") ?? "No",
    },
    overview: diagnosis?.backends.length ? (
      <Backends diagnosis={diagnosis} />
    ) : (
      <Table<Rule>
        noun="rules"
        title="Rules"
        source={known(rulesOf(ingress))}
        rowKey={({ id }) => String(id)}
        columns={[
          { title: "Host", essential: true, value: ({ host }) => host },
          { title: "Path", essential: true, value: ({ path }) => path },
          {
            title: "Service",
            essential: true,
            value: ({ service }) => service?.name ?? "",
            render: ({ service }) => <Link kind="Service" namespace={route.namespace} name={service?.name} />,
          },
          { title: "Port", width: 7, value: ({ service }) => service?.port?.number ?? service?.port?.name ?? "" },
        ]}
      />
    ),
  });
  return <Detail resource={INGRESSES} route={route} section="ingresses" view={view} />;
}
