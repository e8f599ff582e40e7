// The user's own permissions, so that pages offer only the actions that the broker would allow. The broker still checks every request.
import { path } from './api.js';
import { pattern } from './pattern.js';

/** @typedef {'configure' | 'write' | 'read'} Permission */

/**
 * Null where the broker does not report them.
 * @param {import('./api.js').Api} api @param {import('./page.js').User} user @param {boolean} leveret
 * @returns {Promise<PermissionRow[] | null>}
 */
export async function ownPermissions(api, user, leveret) {
  // The permissions of other backends are not in the broker's list.
  if (!user.isInternal) return null;
  if (user.can('administrator')) return api.maybe(path`users/${user.name}/permissions`);
  return leveret ? api.maybe('leveret/permissions') : null;
}

/**
 * Whether the permissions allow an action. Unknown permissions, and patterns that the browser cannot evaluate, count as allowed.
 * @param {PermissionRow[] | null} permissions @param {Permission} permission @param {string} vhost
 * @param {string} [name] a queue or exchange; without it, whether any name is allowed
 */
export function allows(permissions, permission, vhost, name) {
  if (!permissions) return true;
  const source = permissions.find((row) => row.vhost === vhost)?.[permission] ?? '';
  if (source === '' || source === '^$') return false;
  return name === undefined || (pattern(source)?.test(name || 'amq.default') ?? true);
}
