// PersistentVolumeClaims and their volumes, and the page of one claim.

import { useCollection } from "../api/collection";
import { CLAIMS, VOLUMES } from "../api/resources";
import type { Claim, Pod, Volume } from "../api/types";
import { quantity } from "../model/format";
import type { Health, Tone } from "../model/health";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Link, Page } from "../ui/basics";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { SelectedPods } from "./Pods";

const TONES: Record<string, Tone> = { Bound: "good", Pending: "busy", Lost: "bad", Failed: "bad" };

function health({ metadata, status }: Claim | Volume): Health {
  const label = metadata.deletionTimestamp ? "Terminating" : (status?.phase ?? "Pending");
  return { tone: TONES[label] ?? "idle", label };
}

const sizeOf = ({ spec, status }: Claim) => status?.capacity?.storage ?? spec.resources?.requests?.storage ?? "";
const nodeOf = ({ spec }: Volume) =>
  spec.nodeAffinity?.required?.nodeSelectorTerms[0]?.matchExpressions?.[0]?.values?.[0] ?? "";
const claimOf = ({ spec: { claimRef } }: Volume) => (claimRef ? `${claimRef.namespace}/${claimRef.name}` : "");

function sizeColumn<T>(size: (row: T) => string): Column<T> {
  return { title: "Size", width: 6, value: size, order: (row) => quantity(size(row)) };
}

export function VolumesPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Volumes">
      <Table<Claim>
        noun="claims"
        title="Claims"
        source={useCollection(CLAIMS, { namespace })}
        rowKey={byUid}
        hint={
          <>
            Create one with <code>skein volume create</code>.
          </>
        }
        columns={[
          NAME,
          !namespace && NAMESPACE,
          statusColumn(health),
          sizeColumn(sizeOf),
          { title: "Class", width: 8, value: ({ spec }) => spec.storageClassName ?? "" },
          { title: "Volume", value: ({ spec }) => spec.volumeName ?? "–" },
          AGE,
        ]}
      />
      <Table<Volume>
        noun="volumes"
        title="Persistent volumes"
        source={useCollection(VOLUMES)}
        rowKey={byUid}
        columns={[
          NAME,
          statusColumn(health),
          sizeColumn(({ spec }) => spec.capacity?.storage ?? ""),
          {
            title: "Claim",
            value: claimOf,
            render: (volume) => (
              <Link kind={CLAIMS.kind} {...volume.spec.claimRef}>
                {claimOf(volume)}
              </Link>
            ),
          },
          { title: "Node", width: 9, value: nodeOf, render: (volume) => <Link kind="Node" name={nodeOf(volume)} /> },
          { title: "Reclaim", width: 6.5, value: ({ spec }) => spec.persistentVolumeReclaimPolicy ?? "" },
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
    health: health(claim),
    facts: { Size: sizeOf(claim), Class: claim.spec.storageClassName, Volume: claim.spec.volumeName },
    overview: <SelectedPods namespace={route.namespace} where={usesClaim} />,
  });
  return <Detail resource={CLAIMS} route={route} section="volumes" view={view} />;
}
