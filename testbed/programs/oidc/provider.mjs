// An OpenID Connect provider for testbed/tests/cluster/programs/oidc.rs. It signs in whoever `login_hint` names.
//
// Usage: provider.mjs DIRECTORY ADDRESS GENERATION...
// The directory has provider.crt and provider.key, and keeps each generation of signing keys. The first one signs.
// It exits when its standard input closes, so that it never outlives the test.

import { generateKeyPairSync } from "node:crypto";
import { appendFileSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";

import Provider from "oidc-provider";

const [directory, address, ...generations] = process.argv.slice(2);

const ACCOUNTS = {
  ann: { email: "ann@example.org", email_verified: true, groups: ["developers"] },
  bob: { email: "bob@example.org", email_verified: true, groups: [] },
  unverified: { email: "ann@example.org", email_verified: false },
  pretender: { email: "skein-admin", email_verified: true, groups: ["system:masters"] },
  seller: { email: "sam@example.org", groups: ["developers", "Sales "] },
  joiner: {
    email: "joe@example.org",
    _claim_names: { groups: "directory" },
    _claim_sources: { directory: { endpoint: `https://${address}:8443/groups` } },
  },
  nameless: {},
};

// The algorithm of each client's ID tokens. Those of `brief` expire after a second.
const CLIENTS = {
  skein: "RS256",
  pss: "PS256",
  ecdsa: "ES256",
  eddsa: "EdDSA",
  hmac: "HS256",
  brief: "RS256",
  other: "RS256",
};

function keysOf(generation) {
  const path = `${directory}/keys-${generation}.json`;
  if (!existsSync(path)) {
    const types = { rsa: { modulusLength: 2048 }, ec: { namedCurve: "P-256" }, ed25519: {} };
    const keys = Object.entries(types).map(([type, options]) => ({
      ...generateKeyPairSync(type, options).privateKey.export({ format: "jwk" }),
      kid: `${type}-${generation}`,
    }));
    writeFileSync(path, JSON.stringify(keys));
  }

  return JSON.parse(readFileSync(path));
}

// Grants every scope, so that no consent page appears.
async function grantAll({ oidc }) {
  const grant = new oidc.provider.Grant({ clientId: oidc.client.clientId, accountId: oidc.session.accountId });
  grant.addOIDCScope("openid email groups");
  await grant.save();
  return grant;
}

function serve(port) {
  const issuer = `https://${address}:${port}`;
  const provider = new Provider(issuer, {
    clients: Object.entries(CLIENTS).map(([id, algorithm]) => ({
      client_id: id,
      client_secret: "a-client-secret-of-thirty-two-bytes",
      redirect_uris: [`${issuer}/callback`],
      id_token_signed_response_alg: algorithm,
    })),
    jwks: { keys: generations.flatMap(keysOf) },
    enabledJWA: { idTokenSigningAlgValues: [...new Set(Object.values(CLIENTS))] },
    claims: { openid: ["sub"], groups: ["groups"], email: ["email", "email_verified"] },
    conformIdTokenClaims: false,
    features: { devInteractions: { enabled: false } },
    findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, ...ACCOUNTS[id] }) }),
    loadExistingGrant: grantAll,
    ttl: {
      IdToken: (_, __, client) => (client.clientId === "brief" ? 1 : 3600),
      AccessToken: 600,
      Grant: 600,
      Interaction: 600,
      Session: 600,
    },
  });

  const callback = provider.callback();
  const tls = { cert: readFileSync(`${directory}/provider.crt`), key: readFileSync(`${directory}/provider.key`) };

  createServer(tls, async (request, response) => {
    appendFileSync(`${directory}/requests.log`, `${request.url}\n`);
    if (!request.url.startsWith("/interaction/")) return callback(request, response);

    const { params } = await provider.interactionDetails(request, response);
    await provider.interactionFinished(request, response, { login: { accountId: params.login_hint } });
  }).listen(port, address);
}

// The second issuer has the same keys, like another tenant of a hosted provider.
serve(8444);
serve(8443);

process.stdin.on("end", () => process.exit()).resume();
