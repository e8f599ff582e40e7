// How to add a page: put one file into `pages/`. It is discovered automatically, and exports its menu entries and routes:
//
//     /** @type {import('../lib/page.js').PageModule} */
//     export default {
//       nav: [{ label: 'Users', href: '#/users', group: 'Admin', order: 10, tag: 'administrator' }],
//       routes: { '#/users': users, '#/users/:name': user },
//     };
//
//     /** @param {import('../lib/page.js').Page} page */
//     function user(page) {                                // runs once per visit, and holds the visit's state
//       return async () => {                               // runs at once, then every n seconds and on `page.refresh()`
//         const user = await page.api.get(path`users/${page.params.name}`);
//         return [h('h1', user.name), facts([['Tags', user.tags.join(', ')]])];
//       };
//     }
//
// A visit lasts from the moment the user opens a route until the user leaves it.
//
// 1. The view describes the whole page on each call, and `lib/dom.js` applies only the differences. The first <h1> is the page's title.
// 2. Tables, charts and forms keep state: create them in the outer function and place them in the inner one. Create a form whose initial
//    values come from the API after the first load: `edit ??= form(…)`.
// 3. Do not catch errors from API reads. The shell shows the broker's message above the last content that loaded.
//    Use `page.secondary` for data that the page can be shown without, especially data that needs other nodes or a broker set's leader.
// 4. Reads through `page.api` are cancelled when the user leaves. Cancel other background work with `page.leaving`, an AbortSignal.
// 5. Send changes through a form, `act` or `actEach` (`lib/dialog.js`). Call `confirm` before an irreversible change, and state the
//    number of messages that it affects.
// 6. Offer only the actions that the user is allowed to perform (`page.user.can` for tags, `page.may` for permissions).
//    Read paths below `api/leveret/` with `api.maybe`.
// 7. Do not use markup from strings, inline styles, inline handlers or external resources. The Content-Security-Policy blocks them.

/**
 * @typedef {'management' | 'policymaker' | 'monitoring' | 'administrator'} Tag
 *
 * @typedef {object} User
 * @property {string} name
 * @property {string[]} tags
 * @property {boolean} isInternal False for a user of another backend, who is unrelated to an internal user with the same name.
 * @property {(tag: Tag) => boolean} can Whether the user's tags grant the access of this tag.
 *
 * @typedef {object} Page
 * @property {Record<string, string>} params The decoded values of the route's `:name` segments.
 * @property {URLSearchParams} query The query string of the URL fragment.
 * @property {import('./api.js').Api} api
 * @property {User} user
 * @property {(permission: import('./access.js').Permission, vhost: string, name?: string) => boolean} may Whether the user has this
 *   permission on a queue or exchange. Without a name, whether the user has it on any.
 * @property {string} vhost The virtual host selected in the header; '' means all.
 * @property {string[]} vhosts The virtual hosts that the user can see.
 * @property {(list: string) => string} within The API path of a list in the selected virtual host: `queues` or `queues/%2F`.
 * @property {boolean} leveret Whether the broker may have paths below `api/leveret/`.
 * @property {Overview} overview The response of `api/overview` at login: versions, retention, exchange types.
 * @property {AbortSignal} leaving Aborted when the user leaves the page.
 * @property {<T>(name: string, load: () => Promise<T>) => Promise<T | undefined>} secondary Waits briefly for `load`, then returns its
 *   latest result, if any. The page is drawn again when a late result arrives. The user sees `name` while it loads and if it fails.
 * @property {() => Promise<void>} refresh Reloads and renders the page. If a refresh is in progress, another follows it.
 * @property {(address: string) => void} go Navigates to a route.
 *
 * @typedef {() => (import('./dom.js').Child | Promise<import('./dom.js').Child>)} View
 * @typedef {(page: Page) => View} Visit
 *
 * @typedef {object} Nav
 * @property {string} label
 * @property {string} href
 * @property {string} [group] The menu heading: `Messages`, `Cluster` or `Admin`. RabbitMQ's own tabs come first and have no heading.
 * @property {number} order Connections 10, channels 20, exchanges 30, queues 40.
 * @property {Tag} [tag] The tag required to see the entry. By default, all users see it.
 * @property {boolean} [leveret] Shows the entry only if the broker is Leveret.
 * @property {(vhost: string) => string} [path] Shows the entry only if this API path exists, which is checked once at login.
 * @property {string} [key] Pressing `g` and this key opens the page.
 *
 * @typedef {object} PageModule
 * @property {Nav[]} [nav]
 * @property {Record<string, Visit>} routes
 */

/** @type {Record<string, string[]>} */
const GRANTED_BY = {
  management: ['management', 'policymaker', 'monitoring', 'administrator'],
  policymaker: ['policymaker', 'administrator'],
  monitoring: ['monitoring', 'administrator'],
  administrator: ['administrator'],
};

/** @param {Omit<Identity, 'tags'> & { tags: string[] | string }} identity @returns {User} */
export function userOf(identity) {
  const tags = Array.isArray(identity.tags) ? identity.tags : identity.tags.split(',');
  const isInternal = identity.is_internal_user !== false;
  return { name: identity.name, tags, isInternal, can: (tag) => tags.some((one) => GRANTED_BY[tag].includes(one)) };
}
