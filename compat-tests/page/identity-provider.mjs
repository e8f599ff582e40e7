// An OpenID provider for the login tests: `oidc-provider` with its own login and consent pages, which accept any name and password.
//
// The account's name selects its scopes in `SCOPES`. The account `brief` gets a first access token that lasts for two seconds, and the
// account `once` gets no refresh token.
import { generateKeyPairSync, sign } from 'node:crypto';
import { once } from 'node:events';
import http from 'node:http';

export const CLIENT_ID = 'management-ui';
export const TOKEN_SECONDS = 3600;
/** These objects last for `TOKEN_SECONDS`. By default, an authorisation code lasts for a minute, which a busy host can exceed. */
const LONG_LIVED = ['AuthorizationCode', 'Grant', 'IdToken', 'Interaction', 'RefreshToken', 'Session'];
const PERMISSIONS = 'rabbitmq.configure:*/* rabbitmq.write:*/* rabbitmq.read:*/*';
const SCOPES = { untagged: PERMISSIONS, manager: `rabbitmq.tag:management ${PERMISSIONS}` };
const scopesOf = (name) => SCOPES[name] ?? `rabbitmq.tag:administrator ${PERMISSIONS}`;

export class IdentityProvider {
  /** The grant type of every request to the token endpoint, with the error if it was refused. */
  grants = [];
  #setHandler;
  #key = generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey;
  /** A node requests the signing keys when it starts, so requests wait for `register`. */
  #handler = new Promise((resolve) => (this.#setHandler = resolve));
  #server = http.createServer(async (request, response) => (await this.#handler)(request, response));

  /** Listens on a free port. The broker's configuration needs the issuer before `register` can know the UI's URL. */
  async listen() {
    // On a busy host, the import can outlast the broker's request, and an idle connection can be closed although a request has arrived.
    await import('oidc-provider');
    this.#server.keepAliveTimeout = 0;
    await once(this.#server.listen(0, '127.0.0.1'), 'listening');
    this.issuer = `http://127.0.0.1:${this.#server.address().port}`;
  }

  close() {
    this.#server.close();
    this.#server.closeAllConnections();
  }

  /** Returns an access token that expires in this many seconds. */
  token(name, seconds = TOKEN_SECONDS) {
    const claims = { iss: this.issuer, sub: name, aud: 'rabbitmq', scope: scopesOf(name), exp: Math.floor(Date.now() / 1000) + seconds };
    const text = [{ alg: 'RS256', kid: 'key' }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
    return `${text}.${sign('sha256', Buffer.from(text), this.#key).toString('base64url')}`;
  }

  /** Starts to serve the UI at `base` as a public client, which must use PKCE and gets rotating refresh tokens. */
  async register(base) {
    const { default: Provider } = await import('oidc-provider');
    const provider = new Provider(this.issuer, {
      clients: [
        {
          client_id: CLIENT_ID,
          token_endpoint_auth_method: 'none',
          grant_types: ['authorization_code', 'refresh_token'],
          redirect_uris: [`${base}js/oidc-oauth/login-callback.html`],
          post_logout_redirect_uris: [base],
        },
      ],
      jwks: { keys: [{ ...this.#key.export({ format: 'jwk' }), kid: 'key' }] },
      cookies: { keys: ['page tests'] },
      pkce: { required: () => true },
      rotateRefreshToken: true,
      issueRefreshToken: (_context, _client, code) => code.accountId !== 'once',
      findAccount: (_context, accountId) => ({ accountId, claims: () => ({ sub: accountId }) }),
      ttl: {
        ...Object.fromEntries(LONG_LIVED.map((name) => [name, TOKEN_SECONDS])),
        AccessToken: (_context, token) => (token.accountId === 'brief' && token.gty === 'authorization_code' ? 2 : TOKEN_SECONDS),
      },
      features: {
        resourceIndicators: {
          defaultResource: () => 'urn:rabbitmq',
          useGrantedResource: () => true,
          getResourceServerInfo: () => ({ audience: 'rabbitmq', scope: '', accessTokenFormat: 'jwt' }),
        },
      },
      formats: { customizers: { jwt: (_context, token, jwt) => Object.assign(jwt.payload, { scope: scopesOf(token.accountId) }) } },
    });
    provider.on('grant.success', (context) => this.grants.push(context.oidc.params.grant_type));
    provider.on('grant.error', (context, error) => this.grants.push(`${context.oidc.params.grant_type}: ${error.error_detail}`));
    provider.use(async (context, next) => {
      if (context.path === '/portal') {
        context.body = `<!doctype html><form method="post" action="${base}login"><input name="access_token"><button>Open</button></form>`;
        return;
      }
      await next();
      // The provider's pages import a font from the internet.
      if (typeof context.body === 'string') context.body = context.body.replace(/@import url\(.*?\);/g, '');
    });
    this.#setHandler(provider.callback());
  }
}
