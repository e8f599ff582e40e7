// How to add a page: put one file into `pages/`. It is found by itself and exports what it shows and where:
//
//     /** @type {import('../lib/page.js').PageModule} */
//     export default {
//       nav: [{ label: 'Users', href: '#/users', group: 'Admin', order: 10, tag: 'administrator' }],
//       routes: { '#/users': users, '#/users/:name': user },
//     };
//
//     /** @param {import('../lib/page.js').Page} page */
//     function user(page) {                                // once, when the reader arrives; state of the visit lives here
//       return async () => {                               // then, every n seconds, and after `page.refresh()`
//         const user = await page.api.get(path`users/${page.params.name}`);
//         return [h('h1', user.name), facts([['Tags', user.tags.join(', ')]])];
//       };
//     }
//
// 1. The view describes all of the page each time; `lib/dom.js` changes only what differs. The first <h1> is the page's title.
// 2. Tables, charts and forms keep state: make them in the outer function, place them in the inner one. A form that begins with what is
//    read is made at the first reading: `edit ??= form(…)`.
// 3. An error thrown while reading is shown in the server's words, above the last good content. Do not catch it.
//    Read by `page.secondary` whatever the page can be shown without, above all what needs other nodes or a broker set's leader.
// 4. Reads of `page.api` end when the reader leaves. For anything else that goes on there is `page.leaving`, an AbortSignal.
// 5. What changes something is sent by a form, `act` or `actEach` (`lib/dialog.js`). What cannot be undone asks by `confirm` first, with
//    the number of messages it touches.
// 6. Offer only what the user may do (`page.user.can` for tags, `page.may` for permissions).
//    Read paths below `api/leveret/` by `api.maybe`.
// 7. No markup from strings, no inline styles or handlers, nothing from elsewhere: the Content-Security-Policy refuses them.

/**
 * @typedef {'management' | 'policymaker' | 'monitoring' | 'administrator'} Tag
 *
 * @typedef {object} User
 * @property {string} name
 * @property {string[]} tags
 * @property {(tag: Tag) => boolean} can Whether the tags include this one's rights.
 *
 * @typedef {object} Page
 * @property {Record<string, string>} params What stood in the address for `:name`, decoded.
 * @property {URLSearchParams} query What stood behind `?` in the fragment.
 * @property {import('./api.js').Api} api
 * @property {User} user
 * @property {(permission: import('./access.js').Permission, vhost: string, name?: string) => boolean} may Whether the user has this
 *   permission on a queue or exchange, or without a name on any.
 * @property {string} vhost The virtual host chosen above; '' is all.
 * @property {string[]} vhosts Those the user sees.
 * @property {(list: string) => string} within The path of a list in the chosen virtual host: `queues` or `queues/%2F`.
 * @property {boolean} leveret Whether the broker may have paths below `api/leveret/`.
 * @property {any} overview The answer of `api/overview` at the login: versions, retention, exchange types.
 * @property {AbortSignal} leaving
 * @property {<T>(name: string, load: () => Promise<T>) => Promise<T | undefined>} secondary Waits briefly for `load`, then returns its
 *   latest result, if any. The page is drawn again when a late result arrives. The user sees `name` while it loads and if it fails.
 * @property {() => Promise<void>} refresh Shows the page anew; what is being read is read again.
 * @property {(address: string) => void} go
 *
 * @typedef {() => (import('./dom.js').Child | Promise<import('./dom.js').Child>)} View
 * @typedef {(page: Page) => View} Visit
 *
 * @typedef {object} Nav
 * @property {string} label
 * @property {string} href
 * @property {string} [group] Heading in the menu: `Messages`, `Cluster` or `Admin`. RabbitMQ's own tabs stand on top, without one.
 * @property {number} order Connections 10, channels 20, exchanges 30, queues 40.
 * @property {Tag} [tag] Who sees it; everybody by default.
 * @property {boolean} [leveret] Only where the broker is Leveret.
 * @property {(vhost: string) => string} [path] Only where the API has this path: it is asked for once, at the login.
 * @property {string} [key] `g` and this key go there.
 *
 * @typedef {object} PageModule
 * @property {Nav[]} [nav]
 * @property {Record<string, Visit>} routes
 */

/** @type {Record<string, string[]>} */
const INCLUDED = {
  management: ['management', 'policymaker', 'monitoring', 'administrator'],
  policymaker: ['policymaker', 'administrator'],
  monitoring: ['monitoring', 'administrator'],
  administrator: ['administrator'],
};

/** @param {{ name: string, tags: string[] | string }} who @returns {User} */
export function userOf(who) {
  const tags = Array.isArray(who.tags) ? who.tags : who.tags.split(',');
  return { name: who.name, tags, can: (tag) => tags.some((one) => INCLUDED[tag].includes(one)) };
}
