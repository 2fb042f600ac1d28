-- Keyed pseudonyms. The key is a setting of the session, so that no function or statement contains it. Every function
-- returns null for null. Hashing takes most of the time, so the parts of a text come from one hash, which PL/pgSQL
-- computes only once.

CREATE FUNCTION holdfast_mask.digest(purpose text, value text) RETURNS bytea LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT sha256(convert_to(current_setting('holdfast_mask.key') || purpose || ':' || value, 'UTF8')) $$;

CREATE FUNCTION holdfast_mask.hex(purpose text, value text, digits int) RETURNS text LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT left(encode(holdfast_mask.digest(purpose, value), 'hex'), digits) $$;

CREATE FUNCTION holdfast_mask.number(purpose text, value text) RETURNS bigint LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT ('x' || holdfast_mask.hex(purpose, value, 15))::bit(60)::bigint $$;

-- Selects an item by the two bytes of the hash that start at this place.
CREATE FUNCTION holdfast_mask.pick(list jsonb, hash bytea, place int) RETURNS text LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT list ->> ((get_byte(hash, place) * 256 + get_byte(hash, place + 1)) % jsonb_array_length(list)) $$;

CREATE FUNCTION holdfast_mask.pseudonym(value text) RETURNS text LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT holdfast_mask.hex('pseudonym', value, 20) $$;

CREATE FUNCTION holdfast_mask.pseudonym(value uuid) RETURNS uuid LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT overlay(overlay(holdfast_mask.hex('uuid', value::text, 32) PLACING '4' FROM 13) PLACING '8' FROM 17)::uuid $$;

-- A Feistel network, so that different numbers have different pseudonyms. The result has the same sign and needs the
-- same integer type as the value, so it fits every column that the value fits.
CREATE FUNCTION holdfast_mask.pseudonym(value bigint) RETURNS bigint LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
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

CREATE FUNCTION holdfast_mask.first_name(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('name', value);
BEGIN
    RETURN holdfast_mask.pick(holdfast_mask.first_names(), hash, 0);
END $$;

CREATE FUNCTION holdfast_mask.last_name(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('name', value);
BEGIN
    RETURN holdfast_mask.pick(holdfast_mask.last_names(), hash, 2);
END $$;

CREATE FUNCTION holdfast_mask.full_name(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('name', value);
BEGIN
    RETURN holdfast_mask.pick(holdfast_mask.first_names(), hash, 0) || ' '
        || holdfast_mask.pick(holdfast_mask.last_names(), hash, 2);
END $$;

CREATE FUNCTION holdfast_mask.email(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('email', value);
BEGIN
    RETURN lower(holdfast_mask.pick(holdfast_mask.first_names(), hash, 0) COLLATE "C") || '.'
        || substr(encode(hash, 'hex'), 5, 15) || '@example.com';
END $$;

-- The area code 555 is not assigned.
CREATE FUNCTION holdfast_mask.phone(value text) RETURNS text LANGUAGE sql STABLE PARALLEL SAFE AS $$
    SELECT '+1555' || (2000000 + holdfast_mask.number('phone', value) % 8000000)::text $$;

CREATE FUNCTION holdfast_mask.street(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('street', value);
BEGIN
    RETURN (1 + (get_byte(hash, 0) * 256 + get_byte(hash, 1)) % 999)::text || ' '
        || holdfast_mask.pick(holdfast_mask.last_names(), hash, 2) || ' '
        || holdfast_mask.pick(holdfast_mask.street_suffixes(), hash, 4);
END $$;

CREATE FUNCTION holdfast_mask.city(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('city', value);
BEGIN
    RETURN holdfast_mask.pick(holdfast_mask.last_names(), hash, 0)
        || holdfast_mask.pick(holdfast_mask.city_suffixes(), hash, 2);
END $$;

CREATE FUNCTION holdfast_mask.sentence(value text) RETURNS text LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE AS $$
DECLARE hash bytea := holdfast_mask.digest('sentence', value);
BEGIN
    RETURN initcap(holdfast_mask.pick(holdfast_mask.words(), hash, 0)) || ' '
        || holdfast_mask.pick(holdfast_mask.words(), hash, 2) || ' '
        || holdfast_mask.pick(holdfast_mask.words(), hash, 4) || '.';
END $$;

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
