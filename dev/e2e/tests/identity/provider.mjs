// An OpenID Connect provider with short-lived tokens and single-use refresh tokens. Any password works.
// The arguments are its port, its issuer, the console's redirect URL, and the tokens' lifetime in seconds.
// Tokens for the user "stranger" have another audience. Files in the current directory control it:
//   keys            the IDs of its keys, of which the first signs
//   outage          makes it fail
//   disabled-USER   locks that user out
//   tls.pem         its key and certificate, for HTTPS
//   signer.pem      the key with which the client "signer" signs its assertions
import { createPublicKey, generateKeyPairSync } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import Provider from "oidc-provider";

const [port, issuer, redirectUrl, lifetime] = process.argv.slice(2);
const program = { grant_types: ["client_credentials"], response_types: [] };
const clients = [
  {
    client_id: "console",
    client_secret: "s3cret+/:%",
    redirect_uris: [redirectUrl],
    grant_types: ["authorization_code", "refresh_token"],
  },
  { ...program, client_id: "program", client_secret: "s3cret" },
];
if (existsSync("signer.pem")) {
  const keys = [createPublicKey(readFileSync("signer.pem")).export({ format: "jwk" })];
  clients.push({ ...program, client_id: "signer", token_endpoint_auth_method: "private_key_jwt", jwks: { keys } });
}

const keys = {};
function key(kid) {
  keys[kid] ??= generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
  return { ...keys[kid], kid };
}

// All instances share their sessions and grants.
function create(keyIds) {
  const provider = new Provider(issuer, {
    clients,
    jwks: { keys: keyIds.split(" ").map(key) },
    pkce: { required: () => true },
    issueRefreshToken: () => true,
    rotateRefreshToken: true,
    ttl: { AccessToken: +lifetime, ClientCredentials: +lifetime },
    findAccount: (_, sub) => (existsSync(`disabled-${sub}`) ? undefined : { accountId: sub, claims: () => ({ sub }) }),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: {
        defaultResource: () => "urn:kafka",
        useGrantedResource: () => true,
        getResourceServerInfo: (context) => ({
          scope: "kafka",
          audience: context.oidc.account?.accountId === "stranger" ? "billing" : "kafka",
          accessTokenFormat: "jwt",
          jwt: { sign: { kid: keyIds.split(" ")[0] } },
        }),
      },
    },
  });
  provider.on("grant.success", (context) => console.log(`granted ${context.oidc.params.grant_type}`));
  provider.on("authorization.success", (_, response) => console.log(`callback ${new URLSearchParams(response)}`));
  return provider.callback();
}

const instances = {};
function handle(request, response) {
  console.log(`request ${request.url}`);
  if (existsSync("outage")) return response.writeHead(503).end();

  const keyIds = existsSync("keys") ? readFileSync("keys", "utf8") : "first";
  (instances[keyIds] ??= create(keyIds))(request, response);
}

const pem = existsSync("tls.pem") && readFileSync("tls.pem");
const server = pem ? https.createServer({ key: pem, cert: pem }, handle) : http.createServer(handle);
server.listen(port, "127.0.0.1");
