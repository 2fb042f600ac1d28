-- Keyed pseudonyms. The key is a setting of the session, so that no function or statement contains it. Every function
-- returns null for null.

CREATE FUNCTION holdfast_mask.digest(purpose text, value text) RETURNS bytea LANGUAGE sql STABLE AS $$
    SELECT sha256(convert_to(current_setting('holdfast_mask.key') || purpose || ':' || value, 'UTF8')) $$;

CREATE FUNCTION holdfast_mask.hex(purpose text, value text, digits int) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT left(encode(holdfast_mask.digest(purpose, value), 'hex'), digits) $$;

CREATE FUNCTION holdfast_mask.number(purpose text, value text) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT ('x' || holdfast_mask.hex(purpose, value, 15))::bit(60)::bigint $$;

CREATE FUNCTION holdfast_mask.pick(list jsonb, purpose text, value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT list ->> (holdfast_mask.number(purpose, value) % jsonb_array_length(list))::int $$;

CREATE FUNCTION holdfast_mask.pseudonym(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT holdfast_mask.hex('pseudonym', value, 20) $$;

CREATE FUNCTION holdfast_mask.pseudonym(value uuid) RETURNS uuid LANGUAGE sql STABLE AS $$
    SELECT overlay(overlay(holdfast_mask.hex('uuid', value::text, 32) PLACING '4' FROM 13) PLACING '8' FROM 17)::uuid $$;

-- A Feistel network, so that different numbers have different pseudonyms. The result has the same sign and needs the
-- same integer type as the value, so it fits every column that the value fits.
CREATE FUNCTION holdfast_mask.pseudonym(value bigint) RETURNS bigint LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    n bigint := CASE WHEN value < 0 THEN ~value ELSE value END;
    half int := CASE WHEN n < 32768 THEN 8 WHEN n < 2147483648 THEN 16 ELSE 32 END;
    smallest bigint := CASE half WHEN 8 THEN 0 WHEN 16 THEN 32768 ELSE 2147483648 END;
    mask bigint := (1::bigint << half) - 1;
    high bigint := n >> half;
    low bigint := n & mask;
BEGIN
    LOOP
        FOR round IN 1..2 LOOP
            high := high # (holdfast_mask.number('high' || half || round, low::text) & (mask >> 1));
            low := low # (holdfast_mask.number('low' || half || round, high::text) & mask);
        END LOOP;
        n := (high << half) | low;
        EXIT WHEN n >= smallest;
    END LOOP;
    RETURN CASE WHEN value < 0 THEN ~n ELSE n END;
END $$;

CREATE FUNCTION holdfast_mask.first_name(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT holdfast_mask.pick(holdfast_mask.first_names(), 'first', value) $$;

CREATE FUNCTION holdfast_mask.last_name(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT holdfast_mask.pick(holdfast_mask.last_names(), 'last', value) $$;

CREATE FUNCTION holdfast_mask.full_name(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT holdfast_mask.first_name(value) || ' ' || holdfast_mask.last_name(value) $$;

CREATE FUNCTION holdfast_mask.email(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT lower(holdfast_mask.first_name(value) COLLATE "C") || '.' || holdfast_mask.hex('email', value, 15) || '@example.com' $$;

-- The area code 555 is not assigned.
CREATE FUNCTION holdfast_mask.phone(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT '+1555' || (2000000 + holdfast_mask.number('phone', value) % 8000000)::text $$;

CREATE FUNCTION holdfast_mask.street(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT (1 + holdfast_mask.number('house', value) % 999)::text || ' ' || holdfast_mask.last_name(value) || ' '
        || holdfast_mask.pick(holdfast_mask.street_suffixes(), 'street', value) $$;

CREATE FUNCTION holdfast_mask.city(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT holdfast_mask.last_name(value) || holdfast_mask.pick(holdfast_mask.city_suffixes(), 'city', value) $$;

CREATE FUNCTION holdfast_mask.sentence(value text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT initcap(holdfast_mask.pick(holdfast_mask.words(), '1', value)) || ' '
        || holdfast_mask.pick(holdfast_mask.words(), '2', value) || ' '
        || holdfast_mask.pick(holdfast_mask.words(), '3', value) || '.' $$;

-- The text of a value such as a regclass, with its schema. pg_restore loads rows with an empty search path.
CREATE FUNCTION holdfast_mask.qualified(value anyelement) RETURNS text LANGUAGE sql STABLE SET search_path = '' AS $$
    SELECT value::text $$;

-- Runs a query that reads no rows. Returns its error, an empty string if it returns false, and otherwise null.
CREATE FUNCTION holdfast_mask.probe(query text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    result boolean;
BEGIN
    EXECUTE query INTO result;
    RETURN CASE WHEN NOT result THEN '' END;
EXCEPTION WHEN OTHERS THEN
    RETURN SQLERRM;
END $$;
