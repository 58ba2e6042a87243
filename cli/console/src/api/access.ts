// Who the user is and what they may do. This only shapes the pages: the API server enforces the permissions.

import { useEffect, useState } from "preact/hooks";
import { request } from "./http";
import { groupOf, type Resource } from "./resources";

interface Target {
  namespace?: string;
  name?: string;
  subresource?: string;
}

async function review<T>(group: string, kind: string, spec?: object) {
  const apiVersion = `${group}.k8s.io/v1`;
  const options = { method: "POST", body: { apiVersion, kind, spec }, timeoutMs: 5000 };
  return (await request<{ status: T }>(`/apis/${apiVersion}/${kind.toLowerCase()}s`, options)).status;
}

export async function userName() {
  return (await review<{ userInfo: { username: string } }>("authentication", "SelfSubjectReview")).userInfo.username;
}

/** True also if the review fails, so that the action itself reports the error. */
export async function isAllowed(verb: string, resource: Resource, target: Target = {}) {
  const resourceAttributes = { verb, group: groupOf(resource), resource: resource.plural, ...target };
  const status = review<{ allowed?: boolean }>("authorization", "SelfSubjectAccessReview", { resourceAttributes });
  return status.then(
    ({ allowed }) => allowed === true,
    () => true,
  );
}

interface Rules {
  resourceRules?: { verbs: string[]; resources?: string[] }[] | null;
  incomplete?: boolean;
}

/** Whether the user may create or patch any kind in the namespace. True also if that is unknown. */
export async function mayChangeAnything(namespace: string) {
  const status = review<Rules>("authorization", "SelfSubjectRulesReview", { namespace });
  const { resourceRules, incomplete } = await status.catch((): Rules => ({ incomplete: true }));
  const changes = (resourceRules ?? []).filter(({ verbs }) => verbs.some((verb) => /^(create|patch|\*)$/.test(verb)));
  const resources = changes.flatMap(({ resources = [] }) => resources);
  return Boolean(incomplete) || resources.some((resource) => !resource.startsWith("selfsubject"));
}

/** An object without a name stands for all in its namespace, and without a namespace for all in the cluster. */
export function useAllowed(verb: string, resource: Resource, object: { metadata: Target }, subresource?: string) {
  const [allowed, setAllowed] = useState(true);
  const { namespace, name } = object.metadata;
  useEffect(() => {
    let isCurrent = true;
    void isAllowed(verb, resource, { namespace, name, subresource }).then((may) => isCurrent && setAllowed(may));
    return () => void (isCurrent = false);
  }, [verb, resource, namespace, name, subresource]);
  return allowed;
}
