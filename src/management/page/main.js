// Entry point of the web UI. `pages.json` lists the modules in `pages/`, and the top of `lib/page.js` describes their format.
import { start } from './lib/shell.js';
import { route } from './lib/router.js';

/** @type {string[]} */
const names = await (await fetch('pages.json')).json();
const found = await Promise.allSettled(names.map((name) => import(`./pages/${name}`)));
/** @type {import('./lib/page.js').Nav[]} */
const nav = [];
found.forEach((one, at) => {
  // A page that fails to load must not break the others.
  if (one.status === 'rejected') return console.error(names[at], one.reason);
  /** @type {import('./lib/page.js').PageModule} */
  const page = one.value.default;
  nav.push(...(page.nav ?? []));
  for (const [pattern, visit] of Object.entries(page.routes)) route(pattern, visit);
});
await start(nav);
