// The first page: what is unhealthy, a map of the nodes and their pods, their usage, and what has just happened.

import { Component, type ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";
import { useCollection } from "../api/collection";
import { cluster } from "../api/connection";
import { useProblems } from "../api/diagnosis";
import { type Metrics, useNodeMetrics, usePodMetrics } from "../api/metrics";
import { EVENTS, NODES, PODS } from "../api/resources";
import type { ClusterStatus, Pod } from "../api/types";
import { compare, count, groupBy, number } from "../model/format";
import { isUnhealthy, type NodeSummary, podState, severity, summarizeNodes, type Tone } from "../model/health";
import { href, scope } from "../router";
import { useStore } from "../store";
import { Age, Badge, Card, Link, Note, Page } from "../ui/basics";
import { Gauge, NODE_FIGURES, percentOf, readingOf } from "../ui/Gauge";
import { lastSeen, recency } from "./Events";
import { Role } from "./Nodes";
import { PodTable } from "./Pods";
import { ProblemsCard } from "./Problems";
import { useWorkloads, workloadHealth } from "./Workloads";

/** A node with more pods shows them as squares. */
const NAMED_PODS = 8;
/** The default capacity of a node. */
const SHOWN_PODS = 110;
const SHOWN_EVENTS = 8;

const LEGEND: [Tone, string][] = [
  ["good", "Ready"],
  ["busy", "Starting"],
  ["warn", "Not ready"],
  ["bad", "Failing"],
  ["idle", "Finished"],
];

const NO_PODS: Pod[] = [];

export function OverviewPage() {
  const namespace = useStore(scope);
  const status = useStore(cluster);
  const nodeList = useCollection(NODES);
  const pods = useCollection(PODS, { namespace });
  const workloads = useWorkloads(namespace);
  const podsByNode = useMemo(() => groupBy(pods.items, (pod) => pod.spec.nodeName ?? ""), [pods.items]);
  const problems = useProblems(namespace);
  const nodes = summarizeNodes(nodeList.items, useProblems(""), status, [...podsByNode.keys()].filter(Boolean));
  const active = pods.items.map(podState).filter(({ tone }) => tone !== "idle");
  const knownNodes = nodes.filter(({ node, member }) => node ?? member);
  const podMetrics = usePodMetrics(namespace);
  const measured = pods.items.filter(({ metadata }) => podMetrics.find(metadata));
  const asKnown = (word: string) => (problems.isStale ? `were ${word}` : word);
  return (
    <Page title="Overview">
      <div class="tiles">
        {knownNodes.length > 0 && (
          <Tile
            title="Nodes"
            link="#/nodes"
            word={asKnown("healthy")}
            total={knownNodes.length}
            bad={knownNodes.filter(({ health }) => isUnhealthy(health)).length}
          />
        )}
        {status && <Quorum status={status} />}
        <Tile
          title="Workloads"
          link="#/workloads"
          word={asKnown("healthy")}
          total={workloads.items.length}
          bad={workloads.items.map((workload) => workloadHealth(workload, problems)).filter(isUnhealthy).length}
        />
        <Tile
          title="Pods"
          link="#/pods"
          word={asKnown("ready")}
          total={active.length}
          bad={active.filter(({ tone }) => tone !== "good").length}
        />
      </div>
      <div class="overview">
        <ProblemsCard namespace={namespace} />
        <ClusterMap nodes={nodes} podsByNode={podsByNode}>
          {nodeList.state === "forbidden" && !status && (
            <Note>You do not have permission to list nodes. The map shows those that run your pods.</Note>
          )}
          {pods.state === "forbidden" && <Note>{pods.message} Choose another namespace above.</Note>}
        </ClusterMap>
      </div>
      {measured.length > 0 && (
        <PodTable title="Usage of pods" namespace={namespace} source={{ ...pods, items: measured }} sortBy="CPU" />
      )}
      <RecentEvents namespace={namespace} />
    </Page>
  );
}

interface MapProps {
  nodes: NodeSummary[];
  /** Unscheduled pods have the key "". */
  podsByNode: Map<string, Pod[]>;
  children: ComponentChildren;
}

function ClusterMap({ nodes, podsByNode, children }: MapProps) {
  const metrics = useNodeMetrics();
  const [order, setOrder] = useState("Name");
  const figure = NODE_FIGURES.find(({ title }) => title === order);
  const loadOf = ({ name, node }: NodeSummary) =>
    figure ? percentOf(readingOf(figure, node, metrics.find({ name }))) : 0;
  const unscheduled = podsByNode.get("");

  return (
    <section class="map" aria-label="Cluster map">
      {children}
      <div class="legend">
        {LEGEND.map(([tone, label]) => (
          <span key={tone} class={tone}>
            <i class="dot" /> {label}
          </span>
        ))}
        {!metrics.isForbidden && (
          <label>
            Sort nodes by
            <select aria-label="Sort nodes by" value={order} onChange={(event) => setOrder(event.currentTarget.value)}>
              {["Name", ...NODE_FIGURES.map(({ title }) => title)].map((title) => (
                <option key={title}>{title}</option>
              ))}
            </select>
          </label>
        )}
      </div>
      <div class="nodes">
        {[...nodes]
          .sort((a, b) => loadOf(b) - loadOf(a))
          .map((node) => (
            <NodeCard key={node.name} summary={node} metrics={metrics} pods={podsByNode.get(node.name) ?? NO_PODS} />
          ))}
        {unscheduled && (
          <article class="node unscheduled" aria-label="Unscheduled">
            <header>
              <h3>Unscheduled</h3>
            </header>
            <p class="muted">{count(unscheduled.length, "pod")} without a node</p>
            <PodTiles pods={unscheduled} more="#/pods" />
          </article>
        )}
      </div>
    </section>
  );
}

interface TileProps {
  title: string;
  link: string;
  word: string;
  total: number;
  bad: number;
  tone?: Tone;
  children?: ComponentChildren;
}

function Tile({ title, link, word, total, bad, tone = bad ? "warn" : "good", children }: TileProps) {
  return (
    <a class={`tile ${tone}`} href={link}>
      <span class="muted">
        {title} {children}
      </span>
      <span>
        <strong>{number(total - bad)}</strong> of {number(total)} {word}
      </span>
      <i>
        <i style={{ width: `${total ? (100 * (total - bad)) / total : 0}%` }} />
      </i>
    </a>
  );
}

function Quorum({ status: { voters, members, leader } }: { status: ClusterStatus }) {
  const down = members.filter(({ name, state }) => voters.includes(name) && state !== "alive");
  return (
    <Tile
      title="Voters"
      link="#/nodes"
      word="up"
      total={voters.length}
      bad={down.length}
      tone={leader ? undefined : "bad"}
    >
      · {leader ? `leader ${leader}` : "no leader"}
    </Tile>
  );
}

function NodeCard({ summary, metrics, pods }: { summary: NodeSummary; metrics: Metrics; pods: Pod[] }) {
  const { name, node, member, health, address } = summary;
  const link = href("Node", { name });
  return (
    <article class={`node ${health.tone}`} aria-label={name}>
      <header>
        <h3>{health.label ? <a href={link}>{name}</a> : name}</h3>
        <Role member={member} />
        <Badge {...health} />
      </header>
      <p class="muted">{[address, count(pods.length, "pod")].filter(Boolean).join(" · ")}</p>
      {node && !metrics.isForbidden && (
        <div class="gauges">
          {NODE_FIGURES.map((figure) => (
            <Gauge key={figure.title} reading={readingOf(figure, node, metrics.find({ name }))} isBrief />
          ))}
        </div>
      )}
      <PodTiles pods={pods} more={health.label ? link : "#/pods"} />
    </article>
  );
}

interface PodTilesProps {
  pods: Pod[];
  /** The page that lists them all. */
  more?: string;
}

class PodTiles extends Component<PodTilesProps> {
  /** A change of one pod renders only its node. */
  override shouldComponentUpdate({ pods, more }: PodTilesProps) {
    const old = this.props;
    return more !== old.more || pods.length !== old.pods.length || pods.some((pod, index) => pod !== old.pods[index]);
  }

  render({ pods, more }: PodTilesProps) {
    const isNamed = pods.length <= NAMED_PODS;
    const worstFirst = (a: Pod, b: Pod) =>
      severity(podState(a)) - severity(podState(b)) || compare(a.metadata.name, b.metadata.name);
    const tiles = [...pods]
      .sort(worstFirst)
      .slice(0, SHOWN_PODS)
      .map((pod) => {
        const { uid, namespace, name } = pod.metadata;
        const { tone, label } = podState(pod);
        const title = `${namespace}/${name}: ${label}`;
        // The keyboard reaches a crowded node's pods through its page.
        return (
          <a
            key={uid}
            class={`pod ${tone}`}
            href={href("Pod", pod.metadata)}
            title={title}
            aria-label={title}
            tabIndex={isNamed ? undefined : -1}
          >
            {isNamed && (
              <>
                <i class="dot" />
                <span>{name}</span>
                {tone !== "good" && <small>{label}</small>}
              </>
            )}
          </a>
        );
      });
    return (
      <div class={isNamed ? "pods named" : "pods squares"}>
        {tiles}
        {pods.length > SHOWN_PODS && (
          <a class="more" href={more}>
            and {number(pods.length - SHOWN_PODS)} more
          </a>
        )}
      </div>
    );
  }
}

function RecentEvents({ namespace }: { namespace: string }) {
  const { items, state, message } = useCollection(EVENTS, { namespace });
  const recent = useMemo(() => [...items].sort((a, b) => recency(a) - recency(b)).slice(0, SHOWN_EVENTS), [items]);
  return (
    <Card
      title="Recent events"
      aside={
        <a class="count" href="#/events">
          All events
        </a>
      }
    >
      {state === "forbidden" && <Note>{message}</Note>}
      {state === "live" && recent.length === 0 && <p class="empty">No events in the last hour.</p>}
      <ul class="feed">
        {recent.map((event) => (
          <li key={event.metadata.uid}>
            <div class="title">
              <span class={event.type === "Warning" ? "warn" : "idle"}>
                <i class="dot" /> <Link {...event.involvedObject} />
              </span>
              <Age since={lastSeen(event)} suffix="ago" />
            </div>
            <p class="muted">{event.message}</p>
          </li>
        ))}
      </ul>
    </Card>
  );
}
