// The button that pauses or resumes a queue's deliveries, and the notice on the page of a paused queue.
import { path } from './api.js';
import { act, confirm } from './dialog.js';
import { h } from './dom.js';

const EFFECT = 'The queue accepts messages but delivers none. Consumers stay connected, and can acknowledge the messages that they hold.';

/** Both are absent if the broker cannot pause queues. @param {import('./page.js').Page} page @param {QueueRow} queue */
export function pauseControls(page, { vhost, name, paused }) {
  const action = paused ? 'resume' : 'pause';
  const label = paused ? 'Resume deliveries' : 'Pause deliveries';
  const toggle = async () => {
    if (!paused && !(await confirm({ title: `Pause ${name}?`, text: EFFECT, action: label }))) return;
    await act(() => page.api.put(path`queues/${vhost}/${name}/${action}`, {}), `Queue ${name} ${action}d.`);
    page.refresh();
  };
  const allowed = paused !== undefined && page.may('configure', vhost, name);
  return {
    button: allowed && h('button', { 'data-testid': action, onclick: toggle }, label),
    notice: paused && h('p', { role: 'status', 'data-testid': 'paused' }, h('strong', 'Deliveries are paused. '), EFFECT),
  };
}
