-- Applies the renames in the setting holdfast.renames on a scratch server. Returns false, and changes nothing, if that is
-- not possible, for example because a name is taken.
SET holdfast.is_renamed = false;
DO $$
DECLARE
    -- The user's event triggers must not run, but they must keep their definitions.
    enables text[] := ARRAY(SELECT format('ALTER EVENT TRIGGER %I ENABLE %s', evtname,
        CASE evtenabled WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' END) FROM pg_event_trigger WHERE evtenabled <> 'D');
    renames json;
    statement text;
    r record;
BEGIN
    FOR r IN SELECT evtname FROM pg_event_trigger LOOP
        EXECUTE format('ALTER EVENT TRIGGER %I DISABLE', r.evtname);
    END LOOP;
    -- A sequence that a column owns moves with its table, so sequences come last.
    SELECT json_agg(json_build_object('rel', oid, 'schema', schema, 'name', name) ORDER BY relkind = 'S') INTO renames
    FROM json_to_recordset(current_setting('holdfast.renames')::json) given (earlier text, schema name, name name)
    JOIN pg_class ON oid = earlier::regclass;
    -- The relations may have exchanged their names.
    FOR r IN SELECT * FROM json_to_recordset(renames) given (rel oid) LOOP
        EXECUTE format('ALTER TABLE %s RENAME TO holdfast_renamed_%s', r.rel::regclass, r.rel);
    END LOOP;
    FOR r IN SELECT * FROM json_to_recordset(renames) given (rel oid, schema name, name name) LOOP
        IF NOT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = r.rel AND nspname = r.schema) THEN
            EXECUTE format('CREATE SCHEMA IF NOT EXISTS %I', r.schema);
            EXECUTE format('ALTER TABLE %s SET SCHEMA %I', r.rel::regclass, r.schema);
        END IF;
        EXECUTE format('ALTER TABLE %s RENAME TO %I', r.rel::regclass, r.name);
    END LOOP;
    FOREACH statement IN ARRAY enables LOOP
        EXECUTE statement;
    END LOOP;
    SET holdfast.is_renamed = true;
EXCEPTION WHEN syntax_error_or_access_rule_violation OR feature_not_supported THEN
END $$;
SELECT to_json(current_setting('holdfast.is_renamed')::bool)
