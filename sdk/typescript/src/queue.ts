/** A first-in, first-out queue. Unlike `Array.shift`, removal takes constant time at any length. */
export class Queue<T> {
    private items: (T | undefined)[] = [];
    private head = 0;

    get length(): number {
        return this.items.length - this.head;
    }

    get first(): T | undefined {
        return this.items[this.head];
    }

    get last(): T | undefined {
        return this.items.at(-1);
    }

    at(index: number): T | undefined {
        return this.items[this.head + index];
    }

    /** Returns a copy of the items from `index` on. */
    from(index: number): T[] {
        return this.items.slice(this.head + index) as T[];
    }

    push(item: T): void {
        this.items.push(item);
    }

    shift(): T | undefined {
        if (this.length === 0) return undefined;
        const item = this.items[this.head];
        this.items[this.head++] = undefined;
        if (this.length === 0 || (this.head > 1024 && this.head > this.length)) {
            this.items = this.items.slice(this.head);
            this.head = 0;
        }
        return item;
    }

    /** Removes and returns all items. */
    drain(): T[] {
        const items = this.items.slice(this.head) as T[];
        this.items = [];
        this.head = 0;
        return items;
    }
}
