// A workload's revision history, and the patch that restores a revision, as in `skein rollout`.

import type { ControllerRevision, Template, Workload } from "../api/types";
import { controllerOf } from "./health";

const REVISION = "deployment.kubernetes.io/revision";
const CAUSE = "kubernetes.io/change-cause";

export interface Revision {
  number: number;
  created: string;
  cause?: string;
  template: Template;
}

/** Newest first, from ReplicaSets or ControllerRevisions. */
export function revisionsOf(workload: Workload, records: (Workload | ControllerRevision)[]) {
  const own = records.filter((record) => controllerOf(record)?.uid === workload.metadata.uid);
  const revisions = own.flatMap((record): Revision[] => {
    const { annotations, creationTimestamp } = record.metadata;
    const template: (Template & { $patch?: string }) | undefined = structuredClone(
      "revision" in record ? record.data?.spec?.template : record.spec.template,
    );
    const number = "revision" in record ? record.revision : Number(annotations?.[REVISION]);
    if (!template || !number) return [];
    delete template.$patch;
    delete template.metadata?.labels?.["pod-template-hash"];
    return [{ number, created: creationTimestamp, cause: annotations?.[CAUSE], template }];
  });
  return revisions.sort((a, b) => b.number - a.number);
}

export function rollbackPatch({ metadata }: Workload, { template, cause }: Revision) {
  const patch: object[] = [{ op: "replace", path: "/spec/template", value: template }];
  const path = `/metadata/annotations/${CAUSE.replace("/", "~1")}`;
  if (cause !== undefined) {
    if (!metadata.annotations) patch.push({ op: "add", path: "/metadata/annotations", value: {} });
    patch.push({ op: "add", path, value: cause });
  } else if (metadata.annotations?.[CAUSE] !== undefined) {
    patch.push({ op: "remove", path });
  }
  return patch;
}
