// The management page. `pages.json` names the files of `pages/`; each is a page: see the head of `lib/page.js`.
import { start } from './lib/frame.js';
import { route } from './lib/router.js';

/** @type {string[]} */
const names = await (await fetch('pages.json')).json();
const found = await Promise.allSettled(names.map((name) => import(`./pages/${name}`)));
/** @type {import('./lib/page.js').Nav[]} */
const nav = [];
found.forEach((one, at) => {
  // One broken page must not take the others away.
  if (one.status === 'rejected') return console.error(names[at], one.reason);
  /** @type {import('./lib/page.js').PageModule} */
  const page = one.value.default;
  nav.push(...(page.nav ?? []));
  for (const [pattern, visit] of Object.entries(page.routes)) route(pattern, visit);
});
await start(nav);
