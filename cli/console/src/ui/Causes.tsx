// Shows the causes in a diagnosis: what is wrong, the remedy, and the objects that lead to the fault.

import type { Cause, Diagnosis, Problems, Route } from "../api/diagnosis";
import { groupOf, refersTo } from "../api/resources";
import type { ApiObject } from "../api/types";
import { number } from "../model/format";
import { diagnosed, toneOf, UNKNOWN } from "../model/health";
import { href, resolve } from "../router";
import { Badge, Card, Link, Note, Prose, withoutEscapes } from "./basics";
import { type Column, known, statusColumn, Table } from "./Table";

/** Says why a list may lack health and causes. */
export function ProblemsNote({ problems: { note, omitted } }: { problems: Problems }) {
  if (note) return <Note>{note}</Note>;
  return omitted > 0 ? (
    <Note>{`${number(omitted)} more problems are not shown. Open an object to see its cause.`}</Note>
  ) : null;
}

/** For any kind. A problem without a group is not about a custom object whose kind is named like a built-in one. */
export function findProblem(problems: Problems, object: ApiObject) {
  const { kind, metadata } = object;
  const ungrouped = problems.find(kind, metadata);
  const meant = ungrouped && resolve({ kind });
  return meant && refersTo(object, meant) ? ungrouped : problems.find(kind, metadata, groupOf(object));
}

/** The status of objects that have no state of their own. The column is left out while none has a problem. */
export function problemColumn(problems: Problems, objects: ApiObject[]): Column<ApiObject> | false {
  const problemOf = (object: ApiObject) => findProblem(problems, object);
  return (
    objects.some(problemOf) && { ...statusColumn((object) => diagnosed(UNKNOWN, problemOf(object))), title: "Health" }
  );
}

export function CauseText({ message, remedy }: Cause) {
  return (
    <>
      <p>
        <Prose text={message} />
      </p>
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

function LogExcerpt({ log }: Cause) {
  if (!log?.lines.length) return null;
  const { namespace, pod, container, previous, lines } = log;
  return (
    <figure class="excerpt">
      <figcaption class="muted">
        The last lines of {previous && "the previous run of "}container {container} in{" "}
        <a href={`${href("Pod", { namespace, name: pod })}/logs`}>{pod}</a>
      </figcaption>
      <pre class="code wrap screen" tabIndex={0}>
        {lines.map(withoutEscapes).join("\n")}
      </pre>
    </figure>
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
            <LogExcerpt {...cause} />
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
