// The file and the variables that a deploy from the console has stored in a Secret of the stack.

import { codeOf, messageOf, request } from "./http";
import { collectionPath, named, SECRETS, STACK } from "./resources";
import type { Secret } from "./types";

const NOT_STORED = "None is stored: a deploy from the command line does not store it.";
const NO_PERMISSION = "You do not have permission to read the stack's Secrets, where it would be stored.";

export interface Source {
  text: string;
  variables: string;
}

export type StoredSource = { source: Source; whyMissing?: never } | { source?: never; whyMissing: string };

function decode(encoded?: string | null) {
  return new TextDecoder().decode(Uint8Array.from(atob(encoded ?? ""), (character) => character.charCodeAt(0)));
}

/** See cli/commands/src/commands/docker/stack/deploy/source.rs. */
export async function fetchSource(namespace: string, stack: string): Promise<StoredSource> {
  const name = `${stack.replaceAll("_", "-")}.compose-file`;
  // The console forwards no GET of a single object. The label tells apart the stacks `a_b` and `a-b`.
  const { fieldSelector } = named({ namespace, name });
  const query = new URLSearchParams({ fieldSelector, labelSelector: `${STACK}=${stack}` });

  try {
    const { items } = await request<{ items: Secret[] }>(`${collectionPath(SECRETS, namespace)}?${query}`);
    const data = items[0]?.data;
    const source = { text: decode(data?.["compose.yaml"]), variables: decode(data?.variables) };
    return source.text ? { source } : { whyMissing: NOT_STORED };
  } catch (error) {
    if (codeOf(error) === 403) return { whyMissing: NO_PERMISSION };
    return { whyMissing: `The stored one could not be read: ${messageOf(error)}` };
  }
}
