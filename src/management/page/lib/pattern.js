// Evaluates the broker's patterns (unanchored PCRE) in the browser, for previews. The broker's own evaluation is authoritative.

/**
 * Compiles a pattern. Returns null if it is invalid or uses syntax that JavaScript does not support.
 * @param {string} source
 * @returns {RegExp | null}
 */
export function pattern(source) {
  let flags = '';
  // JavaScript accepts POSIX classes such as [:alpha:], but gives them a different meaning.
  let known = !/\[:\w+:\]/.test(source);
  const text = source
    .replace(/^\(\?([ims]+)\)/, (_, found) => {
      flags = found;
      return '';
    })
    .replaceAll('(?P<', '(?<')
    .replace(/\\([^])/g, (both, one) => {
      if (one === 'A') return '^';
      if (one === 'z' || one === 'Z') return '$';
      if (/[a-z]/i.test(one) && !/[dDwWsSbBnrtf]/.test(one)) known = false;
      return both;
    });
  for (const more of known ? ['u', ''] : []) {
    try {
      return new RegExp(text, flags + more);
    } catch {
      // Some escapes that PCRE accepts are errors with the `u` flag, so try again without it.
    }
  }
  return null;
}
