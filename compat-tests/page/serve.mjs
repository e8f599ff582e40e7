// Serves the working copy of the UI as the broker would, for development. Save a file and reload the page to see the change.
//
//     npm run serve -- [--broker http://127.0.0.1:15672] [--port 8080] [--prefix /x]
//
// Requests below `api/` and the OAuth 2 callbacks are proxied to the broker.
import { createHash } from 'node:crypto';
import { readdir, readFile } from 'node:fs/promises';
import http from 'node:http';
import { extname, join, normalize } from 'node:path';
import { fileURLToPath } from 'node:url';
import { parseArgs } from 'node:util';

const { values } = parseArgs({
  options: {
    broker: { type: 'string', default: 'http://127.0.0.1:15672' },
    port: { type: 'string', default: '8080' },
    prefix: { type: 'string', default: '' },
  },
});
const ROOT = fileURLToPath(new URL('../../src/management/page/', import.meta.url));
const TYPES = {
  '.html': 'text/html; charset=utf-8',
  '.js': 'text/javascript; charset=utf-8',
  '.css': 'text/css; charset=utf-8',
  '.svg': 'image/svg+xml',
};
const OAUTH_CALLBACKS = ['js/oidc-oauth/login-callback.html', 'login'];
const POLICY =
  "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; form-action 'none'; base-uri 'none'; frame-ancestors 'none'";

const server = http.createServer(async (request, response) => {
  const { pathname, search } = new URL(request.url, 'http://page');
  if (!pathname.startsWith(`${values.prefix}/`)) return end(response, 404, 'text/plain', 'Not found');
  const path = pathname.slice(values.prefix.length + 1);
  if (path.startsWith('api/') || OAUTH_CALLBACKS.includes(path)) return forward(request, response, `${path}${search}`);
  if (path === 'pages.json') {
    const names = (await readdir(join(ROOT, 'pages'))).filter((name) => name.endsWith('.js'));
    return end(response, 200, 'application/json', JSON.stringify(names.sort()));
  }
  const file = normalize(join(ROOT, decodeURIComponent(path) || 'index.html'));
  const type = TYPES[extname(file)];
  const content = type && file.startsWith(ROOT) ? await readFile(file).catch(() => null) : null;
  if (!content) return end(response, 404, 'text/plain', 'Not found');
  const etag = `"${createHash('sha256').update(content).digest('hex').slice(0, 16)}"`;
  const known = request.headers['if-none-match'] === etag;
  return end(response, known ? 304 : 200, type, known ? '' : content, { etag });
});

function end(response, status, type, content, headers = {}) {
  response.writeHead(status, {
    'content-type': type,
    'cache-control': 'no-cache',
    'content-security-policy': POLICY,
    'x-content-type-options': 'nosniff',
    ...headers,
  });
  response.end(content);
}

function forward(request, response, path) {
  const { method, headers } = request;
  const onward = http.request(new URL(path, values.broker), { method, headers }, (upstream) => {
    // The broker redirects the callbacks to its own path prefix.
    if (upstream.statusCode === 303) upstream.headers.location = upstream.headers.location.replace(/^[^?#]*/, `${values.prefix}/`);
    response.writeHead(upstream.statusCode, upstream.headers);
    upstream.pipe(response);
  });
  // Drop the connection, as an unreachable broker would.
  onward.on('error', () => request.socket.destroy());
  request.pipe(onward);
}

server.listen(Number(values.port), '127.0.0.1', () => console.log(`http://127.0.0.1:${server.address().port}${values.prefix}/`));
