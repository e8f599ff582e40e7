// Runs all tests in one process, so that they share one browser. Arguments select files by prefix: npm test queues messages
//
// PAGE_PART=1/2 runs the first of two equal parts.
import { readdirSync } from 'node:fs';

const wanted = process.argv.slice(2);
const [part, parts] = (process.env.PAGE_PART ?? '1/1').split('/').map(Number);
const files = readdirSync(import.meta.dirname).filter((name) => name.endsWith('.test.mjs'));
const chosen = files.sort().filter((name) => wanted.length === 0 || wanted.some((word) => name.startsWith(word)));
for (const [at, name] of chosen.entries()) if (at % parts === part - 1) await import(`./${name}`);
