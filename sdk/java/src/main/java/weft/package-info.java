/**
 * Client for Weft, a service mesh and event bus. Start with {@link weft.WeftClient}.
 *
 * <p>Failures are reported as {@link weft.WeftException}. The generated protocol classes are in
 * {@code weft.v1}; no name occurs in both packages, so both can be imported with wildcards.
 */
package weft;
