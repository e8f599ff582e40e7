// An OpenID Connect provider that issues JWTs for the client credentials grant.
// Usage: node provider.mjs PORT CERTIFICATE KEY SCOPES
import { generateKeyPairSync } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const [port, certificate, key, scope] = process.argv.slice(2);
const signingKey = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const provider = new Provider(`https://localhost:${port}`, {
  clients: [{ client_id: "billing", client_secret: "secret", grant_types: ["client_credentials"], redirect_uris: [], response_types: [] }],
  jwks: { keys: [{ ...signingKey, kid: "provider" }] },
  ttl: { ClientCredentials: 3600 },
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      enabled: true,
      getResourceServerInfo: (_, resource) => ({ scope, audience: resource.replace("urn:", ""), accessTokenFormat: "jwt" }),
    },
  },
});
createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, provider.callback()).listen(port, "127.0.0.1", () => {
  console.log("provider ready");
});
