// The router. It uses RabbitMQ's URL fragments (`#/queues/%2F/name`), because users bookmark and share them.

/** @typedef {import('./page.js').Visit} Visit */

/** @type {{ parts: string[], visit: Visit }[]} */
const routes = [];

/** @param {string} pattern `#/queues/:vhost/:name` @param {Visit} visit */
export function route(pattern, visit) {
  routes.push({ parts: split(pattern), visit });
}

/** @param {string} address */
const split = (address) => address.replace(/^#?\/?/, '').split('/');

/**
 * Finds the route for an address. Literal segments take precedence over parameters.
 * @param {string} address
 * @returns {{ visit: Visit, params: Record<string, string>, query: URLSearchParams } | null}
 */
export function find(address) {
  const [where, search = ''] = address.split('?');
  const parts = split(where);
  const match = routes
    .filter((one) => one.parts.length === parts.length && one.parts.every((part, at) => part.startsWith(':') || part === parts[at]))
    .sort((a, b) => dynamic(a.parts) - dynamic(b.parts))[0];
  if (!match) return null;
  const named = match.parts.flatMap((part, at) => (part.startsWith(':') ? [[part.slice(1), decode(parts[at])]] : []));
  return { visit: match.visit, params: Object.fromEntries(named), query: new URLSearchParams(search) };
}

/** @param {string[]} parts */
const dynamic = (parts) => parts.filter((part) => part.startsWith(':')).length;

/** @param {string} part */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}
