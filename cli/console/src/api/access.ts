// Who the user is and what they may do. This only shapes the pages: the API server enforces the permissions.

import { useEffect, useState } from "preact/hooks";
import { request } from "./http";
import { groupOf, type Resource } from "./resources";
import type { ApiObject } from "./types";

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

export function useAllowed(verb: string, resource: Resource, object: ApiObject, subresource?: string) {
  const [allowed, setAllowed] = useState(true);
  const { namespace, name } = object.metadata;
  useEffect(() => {
    void isAllowed(verb, resource, { namespace, name, subresource }).then(setAllowed);
  }, [verb, resource, namespace, name, subresource]);
  return allowed;
}
