// Shows the causes in a diagnosis: what is wrong, the remedy, and the objects that lead to the fault.

import type { Cause, Diagnosis, Problems, Route } from "../api/diagnosis";
import { number } from "../model/format";
import { toneOf } from "../model/health";
import { Badge, Card, Link, Note, Prose } from "./basics";
import { known, statusColumn, Table } from "./Table";

/** Says why a list may lack health and causes. */
export function ProblemsNote({ problems: { note, omitted } }: { problems: Problems }) {
  if (note) return <Note>{note}</Note>;
  return omitted > 0 ? (
    <Note>{`${number(omitted)} more problems are not shown. Open an object to see its cause.`}</Note>
  ) : null;
}

export function CauseText({ message, remedy }: Cause) {
  return (
    <>
      <p>{message}</p>
      {remedy && (
        <p class="muted">
          <Prose text={remedy} />
        </p>
      )}
    </>
  );
}

function Chain({ chain }: Cause) {
  if (chain.length < 2) return null;
  return (
    <ol class="chain" aria-label="Path to the cause">
      {chain.slice(1).map((link, index) => (
        <li key={index}>
          <span class="muted">{link.kind}</span> {link.readable ? <Link {...link} /> : link.name}
          {link.state && <span class="muted"> ({link.state})</span>}
        </li>
      ))}
    </ol>
  );
}

export function Causes({ diagnosis: { causes, summary } }: { diagnosis: Diagnosis }) {
  return (
    <Card title={causes.length > 1 ? "Causes" : "Cause"} aside={<span class="count">{summary}</span>}>
      <ul class="feed">
        {causes.map((cause, index) => (
          <li key={index}>
            <div class="title">
              <Badge tone={toneOf(cause.health)} label={cause.reason} />
              {cause.count > 1 && <span class="muted">{number(cause.count)} occurrences</span>}
            </div>
            <CauseText {...cause} />
            <Chain {...cause} />
          </li>
        ))}
      </ul>
    </Card>
  );
}

function endpointsOf({ endpoints, ready }: Route) {
  const hidden = ready - endpoints.length;
  return endpoints.join(", ") + (hidden > 0 ? ` and ${number(hidden)} more` : "") || "–";
}

/** The paths of an Ingress or the ports of a Service, each with its endpoints or the reason why it has none. */
export function Backends({ diagnosis: { object, backends } }: { diagnosis: Diagnosis }) {
  const isService = object.kind === "Service";
  const serviceLink = ({ target }: Route) => (
    <Link kind="Service" namespace={object.namespace} name={target.split(":")[0]}>
      {target}
    </Link>
  );

  return (
    <Table<Route & { id: number }>
      noun={isService ? "ports" : "rules"}
      title={isService ? "Ports" : "Rules"}
      source={known(backends.map((backend, id) => ({ ...backend, id })))}
      rowKey={({ id }) => String(id)}
      columns={[
        { title: isService ? "Port" : "Route", essential: true, share: isService ? 1 : 2, value: ({ route }) => route },
        statusColumn(({ problem }) =>
          problem ? { tone: "bad", label: "Failing", reason: problem } : { tone: "good", label: "Healthy" },
        ),
        isService
          ? { title: "Target port", value: ({ target }) => target }
          : { title: "Service", share: 2, value: ({ target }) => target, render: serviceLink },
        { title: "Endpoints", share: 2, value: endpointsOf },
      ]}
    />
  );
}
