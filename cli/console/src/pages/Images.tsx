// The cluster's images, and the nodes that hold them.

import { useCollection } from "../api/collection";
import { cluster } from "../api/connection";
import { IMAGES } from "../api/resources";
import type { ClusterStatus, Image } from "../api/types";
import { bytes, shortImage } from "../model/format";
import type { Health } from "../model/health";
import { useStore } from "../store";
import { Page } from "../ui/basics";
import { AGE, byUid, statusColumn, Table } from "../ui/Table";

function imageHealth({ spec: { reference } }: Image, { images }: ClusterStatus): Health {
  if (images?.lost?.includes(reference)) return { tone: "bad", label: "Lost" };
  if (images?.unavailable?.includes(reference)) return { tone: "bad", label: "Unavailable" };
  return images?.underReplicated?.includes(reference)
    ? { tone: "warn", label: "Under-replicated" }
    : { tone: "good", label: "Available" };
}

export function ImagesPage() {
  const status = useStore(cluster);
  return (
    <Page title="Images">
      <Table<Image>
        noun="images"
        source={useCollection(IMAGES)}
        rowKey={byUid}
        hint={
          <>
            Add one with <code>skein pull</code> or <code>skein build</code>.
          </>
        }
        columns={[
          { title: "Name", essential: true, share: 2, value: ({ spec }) => shortImage(spec.reference) },
          status ? statusColumn((image) => imageHealth(image, status)) : false,
          {
            title: "Digest",
            width: 9,
            value: ({ spec }) => spec.digest,
            render: ({ spec }) => <code>{spec.digest.split(":")[1]?.slice(0, 12)}</code>,
          },
          {
            title: "Size",
            width: 7,
            descending: true,
            value: ({ spec }) => bytes(spec.size ?? 0),
            order: ({ spec }) => spec.size ?? 0,
          },
          { title: "Stored on", value: ({ status }) => status?.holders?.join(", ") ?? "" },
          AGE,
        ]}
      />
    </Page>
  );
}
