// Defines the global functions of geth's tracer API and returns the `db` object.
// `native` has the functions that are written in Rust. They take bytes as hexadecimal text.
(function (/** @type {Record<string, (...values: any[]) => any>} */ native) {
    "use strict";

    /** @type {(bytes: Uint8Array) => string} */
    const hex = (bytes) => /** @type {any} */ (bytes).toHex();

    /**
     * Converts an array, a buffer or hexadecimal text to bytes. The text may lack `0x` and a leading zero.
     * @type {(value: any) => Uint8Array}
     */
    const toBytes = (value) => {
        if (value instanceof Uint8Array) return value;
        if (value instanceof ArrayBuffer) return new Uint8Array(value);
        if (Array.isArray(value) || ArrayBuffer.isView(value)) {
            return Uint8Array.from(/** @type {any} */ (value), (byte) => Math.min(Math.max(Number(byte), 0), 255));
        }
        if (typeof value !== "string" && !(value instanceof String)) {
            throw new TypeError(`invalid buffer type: ${typeof value}`);
        }
        const digits = value.replace(/^0x/i, "");
        try {
            return /** @type {any} */ (Uint8Array).fromHex(digits.length % 2 === 0 ? digits : `0${digits}`);
        } catch {
            throw new Error(`invalid hex string: "${value}"`);
        }
    };

    /**
     * Converts a value to `length` bytes, which are padded or cut on the left.
     * @type {(value: any, length: number) => Uint8Array}
     */
    const toFixedBytes = (value, length) => {
        const bytes = toBytes(value).subarray(-length);
        const padded = new Uint8Array(length);
        padded.set(bytes, length - bytes.length);
        return padded;
    };
    /** @type {(value: any) => string} */
    const address = (value) => hex(toFixedBytes(value, 20));
    /** @type {(value: any) => string} */
    const word = (value) => hex(toFixedBytes(value, 32));

    /** @type {(value?: any, radix?: any) => bigint} */
    const bigInt = (value = 0, radix = 10) => {
        const base = Number(radix);
        if (base === 10) return BigInt(value);
        if (!(Number.isInteger(base) && base >= 2 && base <= 36)) throw new RangeError(`invalid radix: ${radix}`);
        const text = String(value);
        const digits = Array.from(text.replace(/^-/, ""), (digit) => parseInt(digit, base));
        if (digits.some(Number.isNaN)) throw new Error(`invalid integer: ${text}`);
        const magnitude = digits.reduce((sum, digit) => sum * BigInt(base) + BigInt(digit), 0n);
        return text.startsWith("-") ? -magnitude : magnitude;
    };

    // geth's integers are objects of BigInteger.js. Here they are native, and get that library's methods under all of their names.
    /** @type {Record<string, (a: bigint, b: bigint) => unknown>} */
    const methods = {
        "add plus": (a, b) => a + b,
        "subtract minus": (a, b) => a - b,
        "multiply times": (a, b) => a * b,
        "divide over": (a, b) => a / b,
        "mod remainder": (a, b) => a % b,
        divmod: (a, b) => ({ quotient: a / b, remainder: a % b }),
        pow: (a, b) => a ** b,
        abs: (a) => (a < 0n ? -a : a),
        negate: (a) => -a,
        next: (a) => a + 1n,
        prev: (a) => a - 1n,
        and: (a, b) => a & b,
        or: (a, b) => a | b,
        xor: (a, b) => a ^ b,
        not: (a) => ~a,
        shiftLeft: (a, b) => a << b,
        shiftRight: (a, b) => a >> b,
        "compare compareTo": (a, b) => Number(a > b) - Number(a < b),
        "equals eq": (a, b) => a === b,
        "notEquals neq": (a, b) => a !== b,
        "greater gt": (a, b) => a > b,
        "greaterOrEquals geq": (a, b) => a >= b,
        "lesser lt": (a, b) => a < b,
        "lesserOrEquals leq": (a, b) => a <= b,
        isZero: (a) => a === 0n,
        isPositive: (a) => a > 0n,
        isNegative: (a) => a < 0n,
        isEven: (a) => a % 2n === 0n,
        isOdd: (a) => a % 2n !== 0n,
        "toJSNumber valueOf": (a) => Number(a),
        toJSON: (a) => a.toString(),
    };
    const primitive = BigInt.prototype.valueOf;
    for (const [names, method] of Object.entries(methods)) {
        /** @type {(this: bigint, other: any) => unknown} */
        const value = function (other) {
            return method(primitive.call(this), method.length === 2 ? BigInt(other) : 0n);
        };
        for (const name of names.split(" ")) {
            Object.defineProperty(BigInt.prototype, name, { value, writable: true, configurable: true });
        }
    }

    /** @type {Record<string, (...values: any[]) => unknown>} */
    const functions = {
        bigInt: Object.assign(bigInt, { zero: 0n, one: 1n, minusOne: -1n }),
        bigint: BigInt,
        toHex: (value) => `0x${hex(toBytes(value))}`,
        toWord: (value) => toFixedBytes(value, 32),
        toAddress: (value) => toFixedBytes(value, 20),
        toContract: (creator, nonce) => native.toContract(address(creator), nonce),
        toContract2: (creator, salt, code) =>
            native.toContract2(address(creator), word(salt instanceof Uint8Array ? salt : String(salt)), hex(toBytes(code))),
        isPrecompiled: (value) => native.isPrecompiled(address(value)),
        slice: (value, from, to) => {
            const bytes = toBytes(value);
            const [start, end] = [from, to].map((index) => Math.max(Math.trunc(Number(index)) || 0, 0));
            if (start > end || end > bytes.length) {
                throw new Error(`Tracer accessed out of bound memory: available ${bytes.length}, start ${start}, end ${end}`);
            }
            return bytes.slice(start, end);
        },
    };
    Object.assign(globalThis, functions);

    /** @type {Record<string, (account: any, slot: any) => unknown>} */
    const db = {
        getBalance: (account) => native.getBalance(address(account)),
        getNonce: (account) => native.getNonce(address(account)),
        getCode: (account) => native.getCode(address(account)),
        getState: (account, slot) => native.getState(address(account), word(slot)),
        exists: (account) => native.exists(address(account)),
    };
    return db;
});
