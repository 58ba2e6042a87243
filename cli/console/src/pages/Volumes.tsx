// PersistentVolumeClaims and their volumes, and the page of one claim.

import { type Snapshot, useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import { CLAIMS, NODES, VOLUMES } from "../api/resources";
import type { Claim, Pod, Volume } from "../api/types";
import { quantity } from "../model/format";
import { diagnosed, type Health, type Tone } from "../model/health";
import { copyNodeState, isFull, recordOf, replicationHealth, type ReplicationRecord } from "../model/replication";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Link, Note, Page } from "../ui/basics";
import { ProblemsNote } from "../ui/Causes";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { SelectedPods } from "./Pods";

const TONES: Record<string, Tone> = { Bound: "good", Pending: "busy", Lost: "bad", Failed: "bad" };

function stateOf({ metadata, status }: Claim | Volume): Health {
  const label = metadata.deletionTimestamp ? "Terminating" : (status?.phase ?? "Pending");
  return { tone: TONES[label] ?? "idle", label };
}

const sizeOf = ({ spec, status }: Claim) => status?.capacity?.storage ?? spec.resources?.requests?.storage ?? "";
const nodeOf = ({ spec }: Volume) =>
  spec.nodeAffinity?.required?.nodeSelectorTerms[0]?.matchExpressions?.[0]?.values?.[0] ?? "";
const claimOf = ({ spec: { claimRef } }: Volume) => (claimRef ? `${claimRef.namespace}/${claimRef.name}` : "");

function sizeColumn<T>(size: (row: T) => string): Column<T> {
  return { title: "Size", width: 5, descending: true, value: size, order: (row) => quantity(size(row)) };
}

interface Replicated {
  volume: Volume;
  record: ReplicationRecord;
}

function nodeColumn(title: string, node: (row: Replicated) => string): Column<Replicated> {
  return { title, value: node, render: (row) => <Link kind="Node" name={node(row)} /> };
}

function ReplicatedVolumes({ source }: { source: Snapshot<Replicated> }) {
  const nodes = useCollection(NODES);
  const stateOf = (name: string) => {
    const node = nodes.items.find(({ metadata }) => metadata.name === name);
    if (node) return copyNodeState(node);
    return nodes.state === "live" ? "down" : "working";
  };
  const healthOf = ({ record, volume }: Replicated) => replicationHealth(record, isFull(volume), stateOf);
  const titleOf = ({ volume }: Replicated) => claimOf(volume) || volume.metadata.name;

  return (
    <>
      <Table<Replicated>
        noun="replicated volumes"
        title="Replicated volumes"
        source={source}
        rowKey={({ volume }) => byUid(volume)}
        columns={[
          { title: "Name", essential: true, share: 3, value: titleOf },
          statusColumn(healthOf),
          nodeColumn("Primary", ({ record }) => record.primary.node),
          nodeColumn("Secondary", ({ record }) => record.secondary.node),
        ]}
      />
      {nodes.state === "forbidden" && <Note>You may not list nodes, so the status ignores nodes that are down.</Note>}
    </>
  );
}

export function Claims({ source, namespace }: { source: Snapshot<Claim>; namespace: string }) {
  const problems = useProblems(namespace);
  return (
    <Table<Claim>
      noun="claims"
      title="Claims"
      source={source}
      rowKey={byUid}
      hint={
        <>
          Create one with <code>skein volume create</code>.
        </>
      }
      columns={[
        NAME,
        !namespace && NAMESPACE,
        statusColumn((claim) => diagnosed(stateOf(claim), problems.find(claim.kind, claim.metadata))),
        sizeColumn(sizeOf),
        { title: "Class", width: 7, value: ({ spec }) => spec.storageClassName ?? "" },
        { title: "Volume", share: 2, value: ({ spec }) => spec.volumeName ?? "–" },
        AGE,
      ]}
    />
  );
}

export function VolumesPage() {
  const namespace = useStore(scope);
  const volumes = useCollection(VOLUMES);
  const replicated = volumes.items.flatMap((volume) => {
    const record = recordOf(volume);
    return record ? { volume, record } : [];
  });

  // A bound volume is as healthy as its claim, which may be in any namespace.
  const everywhere = useProblems("");
  const volumeHealth = (volume: Volume) => {
    const claim = volume.status?.phase === "Bound" ? volume.spec.claimRef : undefined;
    const ofClaim = claim && everywhere.find(CLAIMS.kind, claim);
    return diagnosed(stateOf(volume), everywhere.find(volume.kind, volume.metadata) ?? ofClaim);
  };

  return (
    <Page title="Volumes">
      <ProblemsNote problems={useProblems(namespace)} />
      <Claims source={useCollection(CLAIMS, { namespace })} namespace={namespace} />
      {replicated.length > 0 && <ReplicatedVolumes source={{ ...volumes, items: replicated }} />}
      <Table<Volume>
        noun="volumes"
        title="Persistent volumes"
        source={volumes}
        rowKey={byUid}
        columns={[
          NAME,
          statusColumn(volumeHealth),
          sizeColumn(({ spec }) => spec.capacity?.storage ?? ""),
          {
            title: "Claim",
            share: 3,
            value: claimOf,
            render: (volume) => (
              <Link kind={CLAIMS.kind} {...volume.spec.claimRef}>
                {claimOf(volume)}
              </Link>
            ),
          },
          { title: "Node", share: 1.4, value: nodeOf, render: (volume) => <Link kind="Node" name={nodeOf(volume)} /> },
          { title: "Reclaim", width: 5, value: ({ spec }) => spec.persistentVolumeReclaimPolicy ?? "" },
          AGE,
        ]}
      />
    </Page>
  );
}

export function ClaimPage(route: Route) {
  const usesClaim = ({ spec }: Pod) =>
    spec.volumes?.some((volume) => volume.persistentVolumeClaim?.claimName === route.name) ?? false;
  const view = (claim: Claim) => ({
    state: stateOf(claim),
    facts: { Size: sizeOf(claim), Class: claim.spec.storageClassName, Volume: claim.spec.volumeName },
    overview: <SelectedPods namespace={route.namespace} where={usesClaim} />,
  });
  return <Detail resource={CLAIMS} route={route} section="volumes" view={view} />;
}
