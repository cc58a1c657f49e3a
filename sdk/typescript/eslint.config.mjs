import eslint from "@eslint/js";
import tseslint from "typescript-eslint";

export default [
    { ignores: ["dist", "build", "src/generated", "test/guide.mts"] },
    eslint.configs.recommended,
    ...tseslint.configs.recommended,
];
