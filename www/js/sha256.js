// SHA-256 (FIPS 180-4). Browsers provide it only to pages served over HTTPS, and many nodes use plain HTTP.
const BLOCK_BYTES = 64;
const PRIMES = [];
for (let number = 2; PRIMES.length < 64; number += 1) if (PRIMES.every((prime) => number % prime)) PRIMES.push(number);
const fractionBits = (value) => Math.floor((value % 1) * 2 ** 32);
const ROUND_CONSTANTS = PRIMES.map((prime) => fractionBits(Math.cbrt(prime)));
const INITIAL_STATE = PRIMES.slice(0, 8).map((prime) => fractionBits(Math.sqrt(prime)));
const rotate = (word, bits) => (word >>> bits) | (word << (32 - bits));

/** Returns the digest of a Uint8Array in hex. */
export function sha256Hex(bytes) {
  const padded = new Uint8Array(Math.ceil((bytes.length + 9) / BLOCK_BYTES) * BLOCK_BYTES);
  padded.set(bytes);
  padded[bytes.length] = 0x80;
  const view = new DataView(padded.buffer);
  view.setBigUint64(padded.length - 8, BigInt(bytes.length * 8));
  let state = INITIAL_STATE;
  for (let offset = 0; offset < padded.length; offset += BLOCK_BYTES) state = compress(state, expand(view, offset));
  return state.map((word) => word.toString(16).padStart(8, "0")).join("");
}

function expand(view, offset) {
  const words = new Uint32Array(ROUND_CONSTANTS.length);
  for (let index = 0; index < 16; index += 1) words[index] = view.getUint32(offset + 4 * index);
  for (let index = 16; index < words.length; index += 1) {
    const early = words[index - 15];
    const late = words[index - 2];
    words[index] = words[index - 16] + (rotate(early, 7) ^ rotate(early, 18) ^ (early >>> 3)) + words[index - 7] +
      (rotate(late, 17) ^ rotate(late, 19) ^ (late >>> 10));
  }
  return words;
}

function compress(state, words) {
  const round = ([a, b, c, d, e, f, g, h], word, index) => {
    const first = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + ((e & f) ^ (~e & g)) + ROUND_CONSTANTS[index] + word;
    const second = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    return [(first + second) | 0, a, b, c, (d + first) | 0, e, f, g];
  };
  return words.reduce(round, state).map((word, index) => (word + state[index]) >>> 0);
}
