// Compare two commands word by word.

/** Return both lists as [word, isShared]. The shared words are a longest common subsequence. */
export function compareWords(first, second) {
  const longest = Array.from({ length: first.length + 1 }, () => new Uint16Array(second.length + 1));
  for (let i = first.length - 1; i >= 0; i--) {
    for (let j = second.length - 1; j >= 0; j--) {
      const without = Math.max(longest[i + 1][j], longest[i][j + 1]);
      longest[i][j] = first[i] === second[j] ? longest[i + 1][j + 1] + 1 : without;
    }
  }
  const [left, right] = [first, second].map((words) => words.map((word) => [word, false]));
  let [i, j] = [0, 0];
  while (i < first.length && j < second.length) {
    if (first[i] === second[j]) {
      left[i++][1] = true;
      right[j++][1] = true;
    } else if (longest[i + 1][j] >= longest[i][j + 1]) {
      i++;
    } else {
      j++;
    }
  }
  return [left, right];
}
