// Deletes an object of any kind, after saying what goes with it.

import { useAllowed } from "../api/access";
import { qualifiedName } from "../api/discovery";
import { codeOf } from "../api/http";
import { useReport } from "../api/report";
import { objectPath, type Resource } from "../api/resources";
import type { ApiObject } from "../api/types";
import { controllerOf } from "../model/health";
import { Action, change, FORBIDDEN } from "./Action";
import { Note, Prose } from "./basics";

/** The kinds whose deletion loses more than a manifest can restore. The user confirms it by typing the name. */
const LOSSES = new Map([
  ["namespaces", "Everything in it is deleted, including its claims and possibly their data."],
  ["persistentvolumeclaims", "If its volume has the reclaim policy Delete, the data is deleted too."],
  ["persistentvolumes", "Its data may be deleted too."],
  ["customresourcedefinitions.apiextensions.k8s.io", "Every object of its kind is deleted, in all namespaces."],
  ["nodes", "This deletes only the object. To remove the node from the cluster, run 'skein node rm'."],
]);

function consequenceOf(resource: Resource, object: ApiObject) {
  const owner = controllerOf(object);
  if (owner) return `Its ${owner.kind} may replace it.`;
  if (qualifiedName(resource) === "pods") return "It has no controller, so nothing will replace it.";
  return `This ${resource.kind} is deleted with the objects that it owns. This cannot be undone.`;
}

/** The kinds that other objects need by name. */
const NEEDED_KINDS = ["configmaps", "secrets", "persistentvolumeclaims", "serviceaccounts", "networks.skein.dev"];
const NEEDS_INTERVAL_MS = 5_000;
const MAX_NAMED_USERS = 5;

interface Dependent {
  title: string;
  strength: string;
}

/** An older agent, or a user who may only delete, learns of none. */
function Users({ resource, object }: { resource: Resource; object: ApiObject }) {
  const { namespace = "default", name } = object.metadata;
  const path = `/skein/v1/needs/${namespace}/${resource.plural}/${encodeURIComponent(name)}`;
  const users = useReport<{ users: Dependent[] }>(path, NEEDS_INTERVAL_MS).value?.users ?? [];
  if (users.length === 0) return null;

  const describe = ({ title, strength }: Dependent) =>
    strength === "rollback" ? `an earlier revision of ${title}` : title;
  const named = users.slice(0, MAX_NAMED_USERS).map(describe).join(", ");
  const rest = users.length > MAX_NAMED_USERS ? ` and ${users.length - MAX_NAMED_USERS} more` : "";
  return <Note tone="bad">{`It is needed by ${named}${rest}.`}</Note>;
}

export function Delete({ resource, object }: { resource: Resource; object: ApiObject }) {
  const { namespace, name, uid } = object.metadata;
  const obstacle = !useAllowed("delete", resource, object) && FORBIDDEN;
  const loss = LOSSES.get(qualifiedName(resource));

  const run = async (form: FormData) => {
    if (loss && form.get("name") !== name) throw new Error(`Type ${name} to confirm.`);

    // Without a policy, a Job would leave its pods behind.
    const body = { preconditions: { uid }, propagationPolicy: "Background" };
    try {
      await change(objectPath(resource, object), { method: "DELETE", body }, `Deleting ${name}.`);
    } catch (error) {
      throw codeOf(error) === 404 ? new Error(`This ${resource.kind} was already deleted.`) : error;
    }
  };

  // The key closes an open dialog if another object takes the name.
  const title = `Delete ${resource.kind} ${namespace ? `${namespace}/` : ""}${name}?`;
  return (
    <Action key={uid} label="Delete" title={title} danger obstacle={obstacle} run={run}>
      <p>
        <Prose text={loss ?? consequenceOf(resource, object)} />
      </p>
      {NEEDED_KINDS.includes(qualifiedName(resource)) && <Users resource={resource} object={object} />}
      {loss && (
        <label class="field">
          Type its name to confirm <input name="name" required autocomplete="off" spellcheck={false} />
        </label>
      )}
    </Action>
  );
}
