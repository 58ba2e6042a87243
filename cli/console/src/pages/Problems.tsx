// What is wrong in the cluster, causes before their effects.

import { cluster } from "../api/connection";
import { CLUSTER, type Diagnosis, isBuiltIn, keyOf, type Subject, useProblems } from "../api/diagnosis";
import { listsClusterProblems, statusProblems } from "../model/cluster";
import { number } from "../model/format";
import { diagnosed, isUnhealthy, severity, UNKNOWN } from "../model/health";
import { href, scope } from "../router";
import { useStore } from "../store";
import { Badge, Card, Link, Note, Page, Prose } from "../ui/basics";
import { CauseText } from "../ui/Causes";
import { statusColumn, Table } from "../ui/Table";

const SHOWN_PROBLEMS = 5;
const SHOWN_EFFECTS = 4;
/** The kinds that only pass traffic on, and so fail with what is behind them. */
const ROUTING_KINDS = ["Service", "Ingress", "HTTPRoute", "GRPCRoute"];

interface Problem extends Diagnosis {
  /** The Services and routes that fail for the same cause. */
  effects: Subject[];
}

const titleOf = ({ kind, namespace, name }: Subject) => `${kind} ${namespace ? `${namespace}/` : ""}${name}`;

/** Lists a Service or route under the object that explains all of its causes. */
function fold(diagnoses: Diagnosis[]): Problem[] {
  // The pod tells apart the workloads that one node affects.
  const originOf = (chain: Subject[]) => [...chain.filter((link) => isBuiltIn(link, "Pod")), ...chain.slice(-1)];
  const causesOf = ({ causes }: Diagnosis) =>
    causes.map(({ reason, message, chain }) => [reason, message, ...originOf(chain).map(keyOf)].join()).join();
  const depthOf = ({ object }: Diagnosis) => ROUTING_KINDS.findIndex((kind) => isBuiltIn(object, kind));

  const problems = diagnoses.map((diagnosis): Problem => ({ ...diagnosis, effects: [] }));
  const origins = new Map<string, Problem>();
  const folded = new Set<Problem>();
  for (const problem of [...problems].sort((a, b) => depthOf(a) - depthOf(b))) {
    const origin = origins.get(causesOf(problem));
    if (!origin) {
      origins.set(causesOf(problem), problem);
    } else if (depthOf(problem) >= 0 && problem.causes.length > 0) {
      origin.effects.push(problem.object);
      folded.add(problem);
    }
  }

  return problems.filter((problem) => !folded.has(problem));
}

/** A lost quorum makes everything else uncertain, and a failed node is the usual reason for the rest. */
function rankOf(diagnosis: Diagnosis) {
  if (diagnosis.causes[0]?.reason === "NoQuorum") return -2;
  return isBuiltIn(diagnosis.object, "Node") ? -1 : severity(diagnosed(UNKNOWN, diagnosis));
}

/** The faults in a namespace, and those of the nodes and the cluster if the user may see them. */
function useFaults(namespace: string) {
  const own = useProblems(namespace);
  const everywhere = useProblems("");
  const status = useStore(cluster);

  const shared = everywhere.all.filter(({ object }) => isBuiltIn(object, "Node") || isBuiltIn(object, CLUSTER));
  const isListed = status && everywhere.state === "live" && listsClusterProblems(status);
  const fallback = status && !isListed && everywhere.state !== "loading" ? statusProblems(status) : [];
  const ownKeys = new Set(own.all.map(({ object }) => keyOf(object)));
  const sharedKeys = new Set(shared.map(({ object }) => keyOf(object)));
  const others = [...shared, ...fallback.filter(({ object }) => !sharedKeys.has(keyOf(object)))];

  const all = [...own.all, ...others.filter(({ object }) => !ownKeys.has(keyOf(object)))];
  const faults = all.filter((diagnosis) => isUnhealthy(diagnosed(UNKNOWN, diagnosis)));
  const items = fold(faults.sort((a, b) => rankOf(a) - rankOf(b)));

  // Only a current list can show that there are no problems.
  if (own.isStale || everywhere.isStale)
    return { ...own, items, state: "failed" as const, note: own.note ?? everywhere.note };
  return { ...own, items, state: everywhere.state === "loading" ? everywhere.state : own.state };
}

function Effects({ effects }: Problem) {
  if (effects.length === 0) return null;
  const hidden = effects.length - SHOWN_EFFECTS;
  return (
    <p class="muted">
      Also affects{" "}
      {effects.slice(0, SHOWN_EFFECTS).map((effect, index) => (
        <span key={keyOf(effect)}>
          {index > 0 && ", "}
          {effect.kind} <Link {...effect} />
        </span>
      ))}
      {hidden > 0 && ` and ${number(hidden)} more`}.
    </p>
  );
}

function Entry(problem: Problem) {
  const { object, causes } = problem;
  const link = href(object, object);
  const { tone, label, reason = "" } = diagnosed(UNKNOWN, problem);
  return (
    <li>
      <div class="title">
        {link ? <a href={link}>{titleOf(object)}</a> : <strong>{titleOf(object)}</strong>}
        <Badge tone={tone} label={label} />
        {causes.length > 1 && <span class="muted">{causes.length} causes</span>}
      </div>
      <p>
        <Prose text={reason} />
      </p>
      <Effects {...problem} />
    </li>
  );
}

/** The worst problems, for the overview. Their remedies are on the other pages. */
export function ProblemsCard({ namespace }: { namespace: string }) {
  const { items, omitted, state, note } = useFaults(namespace);
  const total = items.length;
  const all = total > 0 && (
    <a class="count" href="#/problems">
      {items.length > SHOWN_PROBLEMS ? `All ${number(total)}${omitted ? "+" : ""} problems` : "Show remedies"}
    </a>
  );

  return (
    <Card title="Problems" aside={all}>
      {note && <Note tone={state === "failed" ? "warn" : "idle"}>{note}</Note>}
      {total === 0 && state === "loading" && <p class="empty">Loading…</p>}
      {total === 0 && state === "live" && <Note tone="good">No problems found.</Note>}
      <ul class="feed">
        {items.slice(0, SHOWN_PROBLEMS).map((problem) => (
          <Entry key={keyOf(problem.object)} {...problem} />
        ))}
      </ul>
    </Card>
  );
}

export function ProblemsPage() {
  const namespace = useStore(scope);
  const { items, omitted, state, note } = useFaults(namespace);
  const positions = new Map(items.map((problem, index) => [problem, index]));
  const details = (problem: Problem) => (
    <>
      {problem.causes.length === 0 && <p>{problem.summary}</p>}
      {problem.causes.map((cause, index) => (
        <CauseText key={index} {...cause} />
      ))}
      <Effects {...problem} />
    </>
  );

  return (
    <Page title="Problems">
      {omitted > 0 && (
        <Note>{`${number(omitted)} more are not shown.${namespace ? "" : " Choose a namespace above."}`}</Note>
      )}
      <Table<Problem>
        noun="problems"
        source={{ items, state, message: note }}
        rowKey={({ object }) => keyOf(object)}
        sortBy="Status"
        columns={[
          {
            title: "Name",
            essential: true,
            share: 2,
            value: ({ object }) => object.name,
            render: ({ object }) => <Link {...object} />,
          },
          !namespace && { title: "Namespace", share: 1.4, value: ({ object }) => object.namespace ?? "" },
          { title: "Kind", width: 11.5, value: ({ object }) => object.kind },
          {
            ...statusColumn((problem) => diagnosed(UNKNOWN, problem)),
            width: 8.5,
            order: (problem) => positions.get(problem) ?? 0,
            remark: details,
          },
          { title: "Reason", width: 13, value: ({ causes }) => causes[0]?.reason ?? "" },
        ]}
      />
    </Page>
  );
}
